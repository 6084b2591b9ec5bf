"""Inject faults while `gridtui watch` runs, and compare the notifications with what was done."""

import re
from contextlib import contextmanager

from ..receivers import HttpReceiver
from ..thresholds import disable_rules
from ..waiting import until

SETTINGS = "[intervals]\nfast = 1\nslow = 3\n[notify]\nlimit = 1000\n[posture]\ncheck = false\n" + disable_rules()


class Pager:
    def __init__(self, http):
        self._http = http
        self._read = 0

    @property
    def lines(self):
        return [line for message in self._http.messages for line in message["message"].splitlines()[:-2]][self._read :]

    def expect(self, *patterns):
        """Wait for one new line per pattern, and accept no other."""

        def count():
            return [sum(bool(re.search(pattern, line)) for line in self.lines) for pattern in patterns]

        until(lambda: all(count()), lambda: self.lines, timeout=240)
        assert (count(), len(self.lines)) == ([1] * len(patterns), len(patterns)), self.lines
        self._read += len(patterns)

    def expect_cycle(self, inject, repair, *problems):
        inject()
        self.expect(*problems)
        repair()
        self.expect(*(re.sub(r"^[A-Z]+ (\w+)\S* (?:is )?", r"RESOLVED \1, .*was: ", problem) for problem in problems))


@contextmanager
def watch(program, settings=""):
    with HttpReceiver() as http:
        program.settings(settings + SETTINGS).with_name("notify.conf").write_text(http.url)
        running = program.start("watch")
        until(lambda: b"monitoring" in running.so_far(), timeout=120)
        until(lambda: program.run("check", timeout=200).status == 0, lambda: program.run("check"), timeout=200)
        yield Pager(http)
