"""HTTP support that the API and the pages share."""
