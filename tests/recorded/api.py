"""Print the results of one call of the Python API, for a transcript: `python api.py 'fleet.updates()'`."""
# ruff: noqa: T201 - printing is its purpose

import dataclasses
import json
import sys

import gridtui


def show(event: gridtui.Progress) -> None:
    """Transcripts pass this as `on_event`."""
    print(f"{event}  ({event.kind}, details: {type(event.details).__name__})")


def describe(value: object) -> str:
    """Return plain values as JSON, and only the type of a record."""
    return json.dumps(value, default=lambda record: f"<{type(record).__name__}>", ensure_ascii=False)


def print_result(result: gridtui.Result) -> None:
    print(f"result of {result.node}")
    for name in ("status", "ok", "error", "text"):
        print(f"  {name} = {describe(getattr(result, name))}")
    print(f"  details = {type(result.details).__name__}")
    for field in dataclasses.fields(result.details):
        print(f"    {field.name} = {describe(getattr(result.details, field.name))}")


def main(call: str) -> None:
    try:
        with gridtui.connect() as fleet:
            results = eval(call, {"fleet": fleet, "show": show})
    except gridtui.GridtuiError as error:
        print(f"raises {type(error).__name__}: {error}")
        return
    print(repr(results))
    for result in results.values():
        print_result(result)


if __name__ == "__main__":
    main(sys.argv[1])
