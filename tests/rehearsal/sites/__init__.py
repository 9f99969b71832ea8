"""The applications under rehearsal. They use only the public interfaces of both releases."""
