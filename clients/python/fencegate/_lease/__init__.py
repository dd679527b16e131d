"""A lease, its tokens, and which code holds it."""
