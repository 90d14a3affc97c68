"""Render the signature and the docstring of a public name as plain Markdown, for the reference pages."""

import ast
import inspect
import pkgutil
import re
import sys
import textwrap

WIDTH = 100
_SECTION = re.compile(r"^(Args|Attributes|Returns|Yields|Raises|Example):\n((?:(?: {4}.*)?\n)+)", re.MULTILINE)


def describe(path: str) -> str:
    """Return the section of a function or a class, given as ``module:name``. A constructor is not shown."""
    value = pkgutil.resolve_name(path)
    (definition,) = ast.parse(inspect.getsource(value)).body
    blocks = [_heading(path)]
    if isinstance(definition, ast.FunctionDef):
        return _joined([*blocks, _signature(definition.name, definition), _docstring(definition)])

    blocks.append(_docstring(definition))
    for method in _documented_methods(definition):
        blocks.append(f"#### `{definition.name}.{method.name}`")
        blocks += ["" if _is_property(method) else _signature(method.name, method), _docstring(method)]
    return _joined(blocks)


def introduce(path: str) -> str:
    """Return the heading of a class and the docstring of its module, which is the guide to using the class."""
    module = sys.modules[pkgutil.resolve_name(path).__module__]
    return _joined([_heading(path), _markdown(inspect.getdoc(module))])


def members(path: str) -> tuple[str, ...]:
    """Return the names of the documented methods of a class."""
    (definition,) = ast.parse(inspect.getsource(pkgutil.resolve_name(path))).body
    return tuple(method.name for method in _documented_methods(definition))


def attributes(record: type) -> dict[str, str]:
    """Return the text of each entry under ``Attributes:`` in the docstring of a class."""
    sections = dict(_SECTION.findall(f"{inspect.getdoc(record)}\n"))
    entries = re.split(r"\n(?=\S)", textwrap.dedent(sections["Attributes"]).strip())
    return dict(" ".join(entry.replace("``", "`").split()).split(": ", 1) for entry in entries)


def _heading(path: str) -> str:
    return f"### `{path.replace(':', '.')}`"


def _documented_methods(definition: ast.ClassDef) -> list[ast.FunctionDef]:
    methods = (each for each in definition.body if isinstance(each, ast.FunctionDef))
    return [method for method in methods if not method.name.startswith("_") and ast.get_docstring(method)]


def _is_property(method: ast.FunctionDef) -> bool:
    return any("property" in ast.unparse(each) for each in method.decorator_list)


def _joined(blocks: list[str]) -> str:
    return "\n\n".join(filter(None, blocks))


def _signature(name: str, function: ast.FunctionDef) -> str:
    parameters = re.sub(r"^(self|cls)(, |$)", "", ast.unparse(function.args))
    result = f" -> {ast.unparse(function.returns)}" if function.returns else ""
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
