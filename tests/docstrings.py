"""Render the signature and the docstring of a public name as plain Markdown, for the API page."""

import ast
import inspect
import pkgutil
import re
import sys
import textwrap

WIDTH = 100
NOT_CONSTRUCTED = {"lmres.adapters.session:Session"}
"""Programs get these objects from a function, so the page omits their constructors."""
WITH_MODULE_DOCSTRING = {"lmres.adapters.spi.framework:Framework"}
"""The docstring of the module is the guide to using these names."""
_SECTION = re.compile(r"^(Args|Attributes|Returns|Yields|Raises|Example):\n((?:(?: {4}.*)?\n)+)", re.MULTILINE)


def describe(path: str) -> str:
    """Return the section of a function or a class, given as ``module:name``."""
    value = pkgutil.resolve_name(path)
    (definition,) = ast.parse(inspect.getsource(value)).body
    blocks = [f"### `{path.replace(':', '.')}`"]
    if path in WITH_MODULE_DOCSTRING:
        blocks.append(_markdown(inspect.getdoc(sys.modules[value.__module__])))
    if isinstance(definition, ast.FunctionDef):
        return _joined([*blocks, _signature(definition.name, definition), _docstring(definition)])

    methods = [each for each in definition.body if isinstance(each, ast.FunctionDef)]
    for method in methods:
        if method.name == "__init__" and path not in NOT_CONSTRUCTED:
            blocks.append(_signature(definition.name, method))
    blocks.append(_docstring(definition))
    for method in methods:
        if not method.name.startswith("_") and ast.get_docstring(method):
            is_property = any("property" in ast.unparse(each) for each in method.decorator_list)
            blocks.append(f"#### `{definition.name}.{method.name}`")
            blocks += ["" if is_property else _signature(method.name, method), _docstring(method)]
    return _joined(blocks)


def _joined(blocks: list[str]) -> str:
    return "\n\n".join(filter(None, blocks))


def _signature(name: str, function: ast.FunctionDef) -> str:
    parameters = re.sub(r"^(self|cls)(, |$)", "", ast.unparse(function.args))
    result = f" -> {ast.unparse(function.returns)}" if function.returns and function.name != "__init__" else ""
    # Break lines only between parameters.
    line = re.sub(r"(?<!,) ", "\0", f"{name}({parameters}){result}")
    lines = textwrap.fill(line, WIDTH, subsequent_indent="    ", break_long_words=False, break_on_hyphens=False)
    return "```python\n" + lines.replace("\0", " ") + "\n```"


def _docstring(definition: ast.FunctionDef | ast.ClassDef) -> str:
    return _markdown(ast.get_docstring(definition) or "")


def _markdown(docstring: str) -> str:
    text = docstring.replace("``", "`").replace("::\n", ":\n")
    return _SECTION.sub(_section, f"{text}\n").strip()


def _section(match: re.Match[str]) -> str:
    title, body = match[1], textwrap.dedent(match[2]).strip()
    if title == "Example":
        body = f"```python\n{body}\n```"
    elif title not in ("Returns", "Yields"):
        body = re.sub(r"^([\w*.]+):", r"- `\1`:", body, flags=re.MULTILINE).replace("\n    ", "\n  ")
    return f"**{title}:**\n\n{body}\n\n"
