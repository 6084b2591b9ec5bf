"""A value as one byte, and back."""

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridtui.errors import StateError
from gridtui.monitor.recorder import codec
from gridtui.monitor.recorder.codec import merge_pieces

NAN = math.nan
LOST = math.inf
PRECISE = {"cpu": 0.26, "mem": 0.26, "disk": 0.26, "loss": 0.26, "gpu": 0.26, "temp": 0.31}


@pytest.mark.slow
@pytest.mark.parametrize("metric", codec.RECORDED)
@given(st.floats(0.0, 100.0))
def test_a_value_comes_back_near_enough(metric: str, value: float) -> None:
    scale = codec.SCALES[codec.INDEX[metric]]
    back = scale.values[scale.encode(value)]
    if metric in PRECISE:
        assert abs(back - value) <= PRECISE[metric]
    elif value < scale.values[2]:
        assert back <= scale.values[2]
    elif value <= scale.values[-1]:
        assert abs(back - value) <= 0.046 * value


@pytest.mark.slow
@pytest.mark.parametrize("metric", codec.RECORDED)
@given(st.floats())
def test_only_nan_encodes_to_zero(metric: str, value: float) -> None:
    code = codec.SCALES[codec.INDEX[metric]].encode(value)
    assert 0 <= code <= 255
    assert (code == 0) == math.isnan(value)


@pytest.mark.parametrize("metric", ["net.rx", "load", "rtt"])
def test_zero_stays_zero(metric: str) -> None:
    scale = codec.SCALES[codec.INDEX[metric]]
    assert scale.values[scale.encode(0.0)] == 0.0


@given(st.binary(max_size=600))
def test_coarser_values_lie_between_the_finer_ones(column: bytes) -> None:
    made = codec.downsample("cpu", column, 6)
    assert len(made) == len(column) // 6
    for index, code in enumerate(made):
        known = [one for one in column[6 * index : 6 * index + 6] if one]
        assert (min(known) <= code <= max(known)) if known else code == 0


@given(st.lists(st.binary(min_size=7, max_size=7), min_size=1, max_size=30))
def test_pack_round_trip(columns: list[bytes]) -> None:
    assert codec.unpack(codec.pack(columns), 7) == columns


@pytest.mark.parametrize(
    "blob",
    [b"", b"\xff\xff", codec.pack([b"abc"])[:-1], codec.pack([b"abcd"]), codec.pack([bytes(1 << 26), b"x"])],
)
def test_an_invalid_block_is_rejected(blob: bytes) -> None:
    with pytest.raises(StateError):
        codec.unpack(blob, 3)


@pytest.mark.parametrize(
    ("rtt", "loss", "echo"),
    [
        (0.001, 0.0, 0.001),
        (0.001, 90.0, 0.001),
        (0.0, 0.0, 0.0),
        (NAN, 100.0, LOST),  # all of them
        (NAN, NAN, NAN),  # none was sent, or nothing recorded
    ],
)
def test_a_lost_ping_differs_from_a_gap(rtt: float, loss: float, echo: float) -> None:
    values = {"rtt": rtt, "loss": loss}
    one = codec.encode([values.get(metric, NAN) for metric in codec.RECORDED])
    (found,) = codec.decode_series("echoes", lambda name: one[codec.INDEX[name] :][:1])
    (known,) = codec.decode_series("rtt", lambda name: one[codec.INDEX[name] :][:1])
    assert found == pytest.approx(echo, rel=0.05, nan_ok=True)
    assert known == pytest.approx(rtt, rel=0.05, nan_ok=True)


def test_overlapping_values_are_averaged() -> None:
    pieces = [(100, codec.add_peaks({"cpu": bytes(codes)})) for codes in ([0, 11, 21, 0], [31, 0, 41, 0])]
    assert merge_pieces(pieces, 99, 5) == {"cpu": bytes([0, 31, 11, 31, 0]), "^cpu": bytes([0, 31, 11, 41, 0])}
