"""HTTP support that the API and the pages share.

A request passes through ``middleware``. ``request`` holds a page's context, and ``forms`` validates
input. ``render`` fills templates, ``fragments`` caches their common parts, and ``paths`` handles
the URL prefix. ``notices`` shows the result of an action once, and ``calendar_file`` writes
iCalendar files.
"""
