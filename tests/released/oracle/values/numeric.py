"""Values of NumPy, pandas and pydantic-extra-types."""

from typing import Annotated

import numpy as np
import pandas as pd
from pydantic import (
    BaseModel,
    BeforeValidator,
    ConfigDict,
    PlainSerializer,
)
from pydantic_extra_types.color import Color as WebColor
from pydantic_extra_types.coordinate import Coordinate
from pydantic_extra_types.pendulum_dt import DateTime as PendulumDateTime

from tests.released.oracle.routes import add
from tests.released.oracle.values.common import Moment, Stats

add("dataclass_numpy", Stats, lambda: Stats(np.float64(1.5), 3))
add("dataclass_numpy_int", Stats, lambda: Stats(1.5, np.int64(3)))
add("dataclass_pandas_timestamp", Moment, lambda: Moment(pd.Timestamp("2026-01-01 10:00", tz="UTC")))
add("dict_numpy", dict[str, float], lambda: {"m": np.float64(1.5)})
add("dict_numpy_32", dict[str, float], lambda: {"m": np.float32(1.5)})
add("numpy_float", float, lambda: np.mean([1, 2]))
add("numpy_int", int, lambda: np.sum([1, 2]))
add("numpy_array", np.ndarray, lambda: np.arange(3))
add(
    "data_frame_records",
    list[dict],
    lambda: pd.DataFrame({"a": [1, 2], "t": pd.to_datetime(["2026-01-01"] * 2)}).to_dict("records"),
)
add("data_frame_describe", dict, lambda: pd.DataFrame({"a": [1, 2]}).describe().to_dict())
add("data_frame_nan", dict, lambda: pd.DataFrame({"a": [1]}).describe().to_dict())
add("data_frame", pd.DataFrame, lambda: pd.DataFrame({"a": [1]}))


class WithArray(BaseModel):
    model_config = ConfigDict(arbitrary_types_allowed=True)
    value: Annotated[np.ndarray, BeforeValidator(np.asarray), PlainSerializer(lambda a: a.tolist())]


add("model_ndarray", WithArray, lambda: WithArray(value=[1.0, 2.0]))


class ExtraTypes(BaseModel):
    c: WebColor
    at: PendulumDateTime
    co: Coordinate


add("model_extra_types", ExtraTypes, lambda: ExtraTypes(c="#ff0000", at="2026-01-01T10:00:00+02:00", co=(1, 2)))
