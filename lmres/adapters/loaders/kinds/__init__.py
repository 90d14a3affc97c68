"""Support for data libraries that have their own methods to get and set a position.

``base`` defines the interface, and ``registry`` lists the kinds. Each other module supports one library. The README of
``lmres.adapters.loaders`` explains how to add one.
"""
