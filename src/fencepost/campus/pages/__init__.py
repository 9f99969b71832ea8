"""The HTML pages.

``board`` shows and changes activities, and ``seats`` books them. ``pulse`` keeps their open pages
current. ``authors`` blocks those who post, and ``sign_in`` starts and ends sessions.
"""
