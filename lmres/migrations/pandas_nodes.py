"""Restore the pandas objects in the graphs of formats up to 16, which stored them as plain values.

The nodes of a graph are never converted, so the writer of the variables calls this module when it meets such a node.
"""

import json
import sys
from typing import Any

from lmres.adapters.capture.nested import MISSING


def make_time(name: str, data: list[Any]) -> object:
    """Recreate a ``Period``, a ``Timedelta`` or a ``Timestamp`` from the data of its node."""
    pandas = sys.modules["pandas"]
    if name == "Period":
        ordinal, frequency = data
        return pandas.Period(ordinal=ordinal, freq=frequency)
    count, dtype, zone = data
    raw = sys.modules["numpy"].int64(count).view(dtype)
    if name == "Timedelta":
        return pandas.Timedelta(raw)
    return pandas.Timestamp(raw).tz_localize("UTC").tz_convert(zone)


def restore_dataframe(live: Any, state: str) -> object:
    """Load the JSON of a ``DataFrame`` into ``live``, or into a new frame if that is ``MISSING``. Return the frame."""
    pandas = sys.modules["pandas"]
    frame = pandas.DataFrame() if live is MISSING else live
    index, titles, columns = json.loads(state)
    live_dtypes = dict(enumerate(frame.dtypes))
    series = {
        position: pandas.Series(cells, dtype=_full_dtype(dtype, live_dtypes.get(position), cells))
        for position, (dtype, cells) in enumerate(columns)
    }
    restored = pandas.DataFrame(series)
    restored.index = _restored_axis(frame.index, index)
    restored.columns = _restored_axis(frame.columns, titles)
    frame._update_inplace(restored)
    return frame


def _full_dtype(name: str, live_dtype: Any, cells: list[object]) -> object:
    """Return the type of a column. The categories were not stored, so the live column's are taken if they fit."""
    if name == "category" == str(live_dtype) and set(cells) <= set(live_dtype.categories):
        return live_dtype
    return name


def _restored_axis(live_axis: Any, saved_labels: list[object]) -> object:
    """Return the live axis of a DataFrame if it has the saved labels, which keeps its type. Else return the labels."""
    if json.dumps(live_axis.tolist(), default=str) == json.dumps(saved_labels):
        return live_axis
    return saved_labels
