"""Like tables that a site had before it used fencepost."""
