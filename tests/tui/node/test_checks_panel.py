"""The node screen's panel for custom checks."""

import math

from gridtui.model import Node, PingMethod, Reach, Reading, RoundTrips, Sample, State, Status, Verdict
from gridtui.tui.node.system_panels import format_checks


def test_failed_checks_come_first_and_a_certificate_is_shown_with_its_check():
    readings = {
        "check": {
            "wiki": Reading(0, "check wiki: HTTP 200 OK in 9 ms"),
            "db": Reading(2, "check db: port 5432: connection refused"),
            "new": Reading(math.nan),
        },
        "check.wiki.cert_days": {"": Reading(80, "check wiki: the certificate expires in 80 days")},
    }
    sample = Sample("a", 0, parts={"readings": readings})
    status = Status(Node("a", "a"), Reach(0), RoundTrips(PingMethod.ICMP), Verdict("a", State.OK, 0), sample=sample)
    assert ["".join(text for text, _ in line) for line in format_checks(status, 44)] == [
        "db    port 5432: connection refused",
        "new   not run yet",
        "wiki  HTTP 200 OK in 9 ms; the certificate",
        "      expires in 80 days",
    ]
