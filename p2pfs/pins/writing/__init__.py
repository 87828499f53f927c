"""Adds to the history of names: new versions, appends, edits of directories, renames, and the undoing of removals."""
