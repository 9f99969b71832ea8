"""The HTML pages.

``board`` shows and changes activities, ``calendar`` exports one, and ``seats`` books them.
``sign_in`` starts and ends sessions. ``author`` and ``hot`` are for administrators.
"""
