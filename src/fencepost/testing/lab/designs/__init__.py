"""The implementations that the races compare. Step docstrings appear in the lab's output."""
