"""Turns a call into bytes, and back.

``record`` is the stored format of jobs and results. ``arguments`` converts the decoded values to a
function's annotations. ``digest`` identifies equal calls, and ``chain`` has the metadata of chains.
"""
