"""Validates a dashboard file against the types that Grafana generates from its schema.

Prints each unknown field and each value of a wrong type, and exits with 1 if there is any.
"""

import enum
import importlib
import json
import sys
import types
import typing
from collections.abc import Iterator
from pathlib import Path


def unknown_fields(written: object, decoded: object, path: str) -> Iterator[str]:
    """Yields the fields that decoding has dropped."""
    if isinstance(written, dict) and isinstance(decoded, dict):
        for key, value in written.items():
            if key in decoded:
                yield from unknown_fields(value, decoded[key], f"{path}.{key}")
            elif value is not None:
                yield f"{path}.{key}: unknown field"
    elif isinstance(written, list) and isinstance(decoded, list):
        for index, (left, right) in enumerate(zip(written, decoded, strict=True)):
            yield from unknown_fields(left, right, f"{path}[{index}]")


def has_type(value: object, hint: typing.Any) -> bool:
    """Checks a value against a type hint. The SDK's decoder checks nothing itself."""
    origin, arguments = typing.get_origin(hint), typing.get_args(hint)
    if origin in (typing.Union, types.UnionType):
        return any(has_type(value, argument) for argument in arguments)
    if origin is typing.Literal:
        return value in arguments
    if origin is list:
        return isinstance(value, list) and all(has_type(item, arguments[0]) for item in value)
    if isinstance(hint, enum.EnumMeta):
        return value in list(hint)
    if isinstance(value, dict) and hasattr(hint, "from_json"):
        # The decoder leaves transformations as they are.
        return not any(wrong_types(hint.from_json(value), ""))
    return isinstance(value, (int, float) if hint is float else origin or hint)


def wrong_types(value: object, path: str) -> Iterator[str]:
    """Yields the attributes of decoded objects that contradict their type hints."""
    if isinstance(value, list):
        for index, item in enumerate(value):
            yield from wrong_types(item, f"{path}[{index}]")
    elif hasattr(value, "to_json"):
        for name, hint in typing.get_type_hints(type(value)).items():
            field = getattr(value, name)
            if not has_type(field, hint):
                yield f"{path}.{name}: {field!r} is not {hint}"
            yield from wrong_types(field, f"{path}.{name}")


def main() -> int:
    """Validates the file that the first argument names."""
    # Imported by name, so that type checks need no SDK.
    plugins, encoder, models = (
        importlib.import_module(f"grafana_foundation_sdk.{name}")
        for name in ("cog.plugins", "cog.encoder", "models.dashboard")
    )
    plugins.register_default_plugins()
    written = json.loads(Path(sys.argv[1]).read_text(encoding="utf-8"))
    dashboard = models.Dashboard.from_json(written)
    decoded = json.loads(encoder.JSONEncoder().encode(dashboard))
    errors = [*unknown_fields(written, decoded, ""), *wrong_types(dashboard, "")]
    for error in errors:
        print(error)
    return 1 if errors else 0


if __name__ == "__main__":
    sys.exit(main())
