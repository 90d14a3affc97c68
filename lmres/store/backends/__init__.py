"""One description for each store type. ``store_type`` defines the interface, and ``table`` lists the types.

Code outside ``lmres.store`` asks a description for a property, and never tests its name.
"""
