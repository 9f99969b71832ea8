"""The JSON API.

``activities``, ``seats`` and ``monitoring`` declare their endpoints with ``operations``, and their
bodies in ``schemas``. ``openapi`` lists them all and generates the document.
"""
