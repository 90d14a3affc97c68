"""Apply the new settings of ``lmres update`` after the restore."""
