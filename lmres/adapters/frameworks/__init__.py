"""The built-in framework adapters, one module per framework. Each subclasses ``spi.framework.Framework``.

To support another framework, add a module with a subclass, and add an instance of it to ``builtin.FRAMEWORKS``.
"""
