"""Files and directories under names: storing, reading, listing and removing what a REF means."""
