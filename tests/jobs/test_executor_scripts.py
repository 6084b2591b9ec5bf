"""Ordinary scripts give the same results under `Executor` as under `ProcessPoolExecutor`, or their user is told.

All cases form one script, because each start of a pool takes seconds. A case defines the function `NAME(pool)`.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.programs import need

from .. import leftovers

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

MODULES = {
    "config.py": """
        import dataclasses, enum
        LR, DEPTH, UNNAMED, REMOVED, COUNT = 0.1, 1, "old", "old", 0
        OPTIONS = {"batch": 1}
        MISSING = object()

        class Defaults:
            epochs = 1

        class Colour(enum.Enum):
            RED = 1

        @dataclasses.dataclass
        class Score:
            value: float
            colour: Colour

        class Diverged(Exception):
            pass

        def read_count():
            return COUNT

        def is_missing(value=MISSING):
            return value is MISSING

        class Model:
            def predict(self):
                return COUNT, is_missing()
    """,
    "helpers.py": """
        import functools
        import config
        from random import random

        def read_rate():
            return config.LR

        @functools.lru_cache(maxsize=None)
        def add_rates(count):
            return config.LR + add_rates(count - 1) if count else 0
    """,
    "package/__init__.py": "from . import plots, settings",
    "package/plots.py": "import only_here",
    "package/settings.py": "SIZE = 1",
    "package/model.py": """
        def read_size():
            from .settings import SIZE
            return SIZE
    """,
    "plain_folder/values.py": "WIDTH = 1",
    "small.py": "FIRST, SECOND = 1, 2",
    "never_imported.py": "import config, package.unused\nRATE = config.LR * package.unused.FACTOR",
    "package/unused.py": "FACTOR = 2",
    "guarded.py": """
        import threading
        LIMIT, LEVEL = 1, 5

        class Counter:
            lock = threading.Lock()
            start = 0

        def read():
            with Counter.lock:
                return LIMIT, Counter.start
    """,
    "database.py": """
        import sqlite3
        OFFSET = 0
        CONNECTION = sqlite3.connect(":memory:")

        def query():
            return CONNECTION.execute("SELECT 1").fetchone()[0] + OFFSET
    """,
    "models.py": """
        import dataclasses
        BY_NAME, CREATED = {}, []

        class Registered(type):
            def __init__(cls, name, *others, **options):
                BY_NAME[name] = cls

        class Base(metaclass=Registered):
            def __init_subclass__(cls, size):
                CREATED.append(size)

        class Small(Base, size=1):
            pass

        @dataclasses.dataclass(frozen=True, slots=True)
        class Setting:
            rate: float

            def is_current(self):
                return self in CURRENT

        CURRENT = {Setting(1)}
    """,
    "shapes.py": """
        class Shape: pass
        class Circle(Shape): pass
        class Square(Shape): pass
        class Tile(Square): pass
    """,
    "money.py": """
        import decimal
        decimal.getcontext().rounding = decimal.ROUND_HALF_UP

        def round_to_cents(text):
            return str(decimal.Decimal(text).quantize(decimal.Decimal("0.01")))
    """,
    "configured.py": """
        import csv, logging, os, sys
        import guarded, tunable
        from tunable import set_level
        csv.field_size_limit(1000)
        logging.basicConfig()
        os.makedirs("made", exist_ok=True)
        sys.path.append("nowhere")
        set_level(guarded.LEVEL)
        tunable.OPTIONS["mode"] = "fast"
    """,
    "conditional.py": """
        import switchable
        if switchable.LEVEL == 0:
            switchable.set_level(1)
    """,
    "paths.py": """
        import os, pathlib
        DATA = pathlib.Path(__file__).resolve().parent / "data"
        TABLE = os.path.join(os.path.dirname(__file__), "data", "a.csv")
    """,
    "data/a.csv": "1",
    "../elsewhere/private.txt": "",
    "../dist-packages/tunable.py": "LEVEL, OPTIONS = 0, {}\ndef set_level(level): globals().update(LEVEL=level)",
    "../dist-packages/switchable.py": "LEVEL = 0\ndef set_level(level): globals().update(LEVEL=level)",
    "../dist-packages/seeded.py": "SEED = 0\ndef seed(seed): globals().update(SEED=seed)\ndef describe(): pass",
    "plugin.py": "NAME = 'old'",
    "preparation.py": "import seeded\ndef prepare():\n    previous = seeded.seed(2)\ndef unused():\n    seeded.seed(3)",
    "../site-packages/only_here.py": "",
}

SAME = {
    "module_attribute": """
        def read_rate(): return config.LR
        def module_attribute(pool):
            config.LR = 0.001
            return pool.submit(read_rate).result()
    """,
    "mutated_dictionary_and_class": """
        def read_options(_): return config.OPTIONS, config.Defaults.epochs
        def mutated_dictionary_and_class(pool):
            config.OPTIONS["batch"] = 64
            config.Defaults.epochs = 9
            return list(pool.map(read_options, range(2)))
    """,
    "added_and_deleted_attribute": """
        def read_added():
            try:
                return config.ADDED, config.REMOVED
            except AttributeError:
                return config.ADDED
        def added_and_deleted_attribute(pool):
            config.ADDED = "new"
            del config.REMOVED
            return pool.submit(read_added).result()
    """,
    "from_import": """
        from config import DEPTH, OPTIONS
        def read_depths(): return DEPTH, config.DEPTH, OPTIONS is config.OPTIONS
        def from_import(pool):
            config.DEPTH = 5
            return pool.submit(read_depths).result()
    """,
    "import_in_function": """
        def import_rate():
            import config as settings
            from config import DEPTH
            return settings.LR, DEPTH
        def import_in_function(pool):
            config.LR, config.DEPTH = 0.002, 6
            return pool.submit(import_rate).result()
    """,
    "module_that_only_the_function_imports": """
        def import_late():
            import never_imported
            return never_imported.RATE
        def module_that_only_the_function_imports(pool):
            config.LR = 0.25
            return pool.submit(import_late).result()
    """,
    "second_module": """
        def use_helpers(): return helpers.read_rate(), helpers.add_rates(2)
        def second_module(pool):
            config.LR = 0.5
            return pool.submit(use_helpers).result(), pool.submit(helpers.read_rate).result()
    """,
    "packages": """
        import package.model, plain_folder.values
        def use_packages(): return package.model.read_size(), package.settings.SIZE, plain_folder.values.WIDTH
        def packages(pool):
            package.settings.SIZE = plain_folder.values.WIDTH = 7
            return pool.submit(use_packages).result()
    """,
    "computed_attribute": """
        import small
        def look_up(name):
            return getattr(config, name), {key: value for key, value in vars(small).items() if key.isupper()}
        def computed_attribute(pool):
            config.UNNAMED = small.SECOND = "new"
            return pool.submit(look_up, "UNNAMED").result()
    """,
    "replaced_function": """
        def call_replaced(): return small.FIRST()
        def replaced_function(pool):
            small.FIRST = lambda: "replaced"
            return pool.submit(call_replaced).result()
    """,
    "main_globals": """
        SCALE = SHIFT = 1
        def scale(item): return item * SCALE + globals().get("SHIFT", 0)
        def main_globals(pool):
            global SCALE, SHIFT
            SCALE, SHIFT = 3, 100
            return list(pool.map(scale, range(2)))
    """,
    "change_after_map": """
        def add_rate(item): return item + config.LR
        def change_after_map(pool):
            config.LR = 0.5
            results = pool.map(add_rate, range(2))
            config.LR = 100
            return list(results)
    """,
    "command_line": """
        parser = argparse.ArgumentParser()
        parser.add_argument("--seed", type=int, default=0)
        def read_seeds(): return ARGUMENTS.seed, config.ARGUMENTS.seed, sys.argv[1:]
        def command_line(pool):
            global ARGUMENTS
            ARGUMENTS = config.ARGUMENTS = parser.parse_args()
            return pool.submit(read_seeds).result()
    """,
    "variables": """
        def read_variables(): return os.environ.get("DATA_SET"), subprocess.getoutput("echo $FOR_PROGRAMS")
        def variables(pool):
            os.environ["DATA_SET"], os.environ["FOR_PROGRAMS"] = "large", "yes"
            return pool.submit(read_variables).result(), list(pool.map(operator.call, [read_variables]))
    """,
    "initializer": """
        def set_count(count): config.COUNT = count
        def read_counts(model): return config.read_count(), model.predict(), config.is_missing()
        def initializer(pool):
            with open_pool(initializer=set_count, initargs=(8,)) as pool:
                return list(pool.map(read_counts, [config.Model()]))
    """,
    "dataclass_and_enum": """
        def rescore(score):
            rescored = config.Score(score.value + 1, score.colour)
            return rescored, isinstance(score, config.Score), score.colour is config.Colour.RED
        def dataclass_and_enum(pool):
            (result,) = pool.map(rescore, [config.Score(1, config.Colour.RED)])
            return result, type(result[0]) is config.Score
    """,
    "classes_that_refer_to_their_module": """
        import models
        def use_models(model):
            return models.BY_NAME["Small"] is type(model), models.CREATED, models.Setting(2).is_current()
        def classes_that_refer_to_their_module(pool):
            models.CURRENT.add(models.Setting(2))
            return pool.submit(use_models, models.Small()).result(), list(pool.map(use_models, [models.Small()]))
    """,
    "exception": """
        def diverge(): raise config.Diverged(config.LR)
        def exception(pool):
            config.LR = 9
            error = pool.submit(diverge).exception()
            return type(error) is config.Diverged, error.args
    """,
    "lock": """
        import guarded
        def lock(pool):
            guarded.LIMIT, guarded.Counter.start = 2, 3
            return pool.submit(guarded.read).result()
    """,
    "connection": """
        import database
        def connection(pool):
            database.OFFSET = 10
            return pool.submit(database.query).result()
    """,
    "random_numbers": """
        def draw(seed):
            random.seed(seed)
            return helpers.random()
        def random_numbers(pool):
            return pool.submit(draw, 1).result()
    """,
    "subclasses": """
        import shapes
        def list_subclasses(base):
            return shapes.Square.__name__, [
                (kind.__name__, len(kind.__subclasses__())) for kind in base.__subclasses__()
            ]
        def subclasses(pool):
            return pool.submit(list_subclasses, shapes.Shape).result(), list(pool.map(list_subclasses, [shapes.Shape]))
    """,
    "decimal_context": """
        import money
        def decimal_context(pool):
            return pool.submit(money.round_to_cents, "2.665").result(), list(pool.map(money.round_to_cents, ["2.665"]))
    """,
    "settings_of_packages": """
        import configured, csv, tunable
        def read_settings(): return csv.field_size_limit(), tunable.LEVEL, tunable.OPTIONS
        def settings_of_packages(pool):
            return pool.submit(read_settings).result()
    """,
    "file_that_nobody_has": """
        def look_in_vain(): return os.path.exists("absent.json"), list(pathlib.Path("absent").glob("*"))
        def file_that_nobody_has(pool):
            return pool.submit(look_in_vain).result()
    """,
    "large_results": """
        def large_results(pool):
            return [len(pool.submit(operator.mul, "x", 100_000).result()) for _ in range(2)]
    """,
}

OTHERS = """
    def read_unsent(): return os.environ.get("FROM_SHELL"), os.environ.get("API_TOKEN")
    def unsent_variables(pool):
        os.environ["API_TOKEN"] = "hunter" + str(2)
        return pool.submit(read_unsent).result()

    def embedded_secret(pool):
        os.environ["HUB_TOKEN"] = config.TOKEN = "correct-" + str(2) + "-horses"
        return pool.submit(lambda: len(config.TOKEN)).result()

    def read_step(): return os.environ["STEP"]
    def variable_per_call(pool):
        futures = []
        for step in "ab":
            os.environ["STEP"] = step
            futures.append(pool.submit(read_step))
        return [future.result() for future in futures]

    import plugin
    def load_plugin(name): return importlib.import_module(name).NAME
    def computed_import(pool):
        plugin.NAME = "new"
        return pool.submit(load_plugin, "plugin").result()

    def save(name): return pathlib.Path(name).write_text("saved")
    def write_files(pool):
        return list(pool.map(save, ["first.txt", "second.txt"]))

    def load(name): return pathlib.Path(name).read_text()
    def read_file(pool):
        return pool.submit(load, "input.txt").result()

    def look_for_input(): return os.path.exists("data/a.csv")
    def relative_lookup(pool):
        return pool.submit(look_for_input).result()

    import paths
    def use_paths(argument):
        used = [paths.DATA, paths.TABLE, paths.__file__, __file__, argument]
        are_inside = all(os.path.exists(path) and str(path).startswith(os.getcwd()) for path in used)
        return are_inside, list(paths.DATA.glob("*.csv")), f"read {paths.TABLE}"
    def project_paths(pool):
        are_in_copy, *returned = pool.submit(use_paths, paths.DATA / "a.csv").result()
        return are_in_copy, returned == [[paths.DATA / "a.csv"], f"read {paths.TABLE}"]

    def append(item):
        with open("log.txt", "a") as file: print(item, file=file)
    def append_to_one_file(pool):
        return list(pool.map(append, range(3)))

    def change_directory(pool):
        future = pool.submit(os.listdir)
        with contextlib.chdir("../elsewhere"):
            return "private.txt" in future.result()

    import conditional, switchable
    def read_switch(): return switchable.LEVEL
    def conditional_setting(pool):
        return pool.submit(read_switch).result()

    import preparation, seeded
    if __name__ == "__main__":
        preparation.prepare()
        seeded.seed(1)
        seeded.describe()
    def read_seed(): return seeded.SEED
    def script_setting(pool):
        return pool.submit(read_seed).result()

    def list_texts(): return [path.name for path in pathlib.Path().glob("in*.txt")]
    def listing(pool):
        return pool.submit(list_texts).result()

    def subfolder(pool):
        with contextlib.chdir("data"):
            return pool.submit(len, "").result()

    def secret_from_file(pool):
        from gridtui.jobs.staging.snapshots import remember_secret_files
        (path := pathlib.Path("../keys.env").resolve()).write_text("DB=" + "staple-" * 2)
        remember_secret_files([str(path)])
        config.PARSED = dict([path.read_text().split("=")])
        return pool.submit(lambda: len(config.PARSED)).result()

    def find_metric(name): return getattr(sys.modules[__name__], "metric_" + name, None)
    def list_limits(): return [name for name in globals() if name.startswith("LIMIT_")]
    def inspect_script(pool):
        return pool.submit(find_metric, "mean").result(), pool.submit(list_limits).result()

    def read_named(name): return os.getenv(name)
    def computed_variable(pool):
        os.environ[name := "-".join(["LATE", "NAME"]).replace("-", "_")] = "1"
        return pool.submit(read_named, name).result()

    class Simulation:
        def __init__(self): self.generator = random.Random(1)
    GENERATOR, SIMULATION = random.Random(), Simulation()
    def draw_twice(_): return GENERATOR.random(), SIMULATION.generator.random()
    def global_generator(pool):
        return len(set(pool.map(draw_twice, range(2))))

    SPECIES, KNOWN, FACTOR = {"H", "He"}, {"H", "Li"}, 3
    def list_known(): return [name in KNOWN for name in SPECIES]
    def iterate_set(pool):
        return sorted(pool.submit(list_known).result())

    def evaluate(formula): return eval(formula)
    def evaluate_formula(pool):
        return pool.submit(evaluate, "FACTOR * 2").result()

    def seeding_initializer(pool):
        with open_pool(initializer=random.seed, initargs=(3,)) as seeded_pool:
            return seeded_pool.submit(random.random).result()

    @functools.cache
    def load_options(): return {"rate": 0.1}
    def filled_cache(pool):
        logging.root.setLevel(logging.ERROR)
        load_options()["rate"] = 0.5
        try:
            return pool.submit(lambda: load_options()["rate"]).result()
        finally:
            logging.root.setLevel(logging.WARNING)

    def joblib_backend(pool):
        import gridtui.joblib, joblib
        config.LR = 0.75
        with joblib.parallel_config("gridtui", **OPTIONS_OF_POOL):
            return [joblib.Parallel(2)(joblib.delayed(add_rate)(item) for item in range(2)) for _ in range(2)]
"""
OTHER_NAMES = ["unsent_variables", "variable_per_call", "computed_import", "write_files", "read_file", "joblib_backend"]
OTHER_NAMES += [
    "listing",
    "relative_lookup",
    "project_paths",
    "append_to_one_file",
    "change_directory",
    "conditional_setting",
]
OTHER_NAMES += ["embedded_secret", "script_setting", "subfolder", "secret_from_file"]
OTHER_NAMES += ["inspect_script", "computed_variable", "global_generator", "filled_cache"]
OTHER_NAMES += ["iterate_set", "evaluate_formula", "seeding_initializer"]

FILES = {"input.txt": "content", ".gitignore": "*.big", "weights.big": ""}
IMPORTS = """
    import argparse, contextlib, functools, importlib, json, logging, multiprocessing, operator, os, pathlib, random
    import subprocess, sys, traceback
    from concurrent.futures import ProcessPoolExecutor
    sys.path += ["../site-packages", "../dist-packages"]  # nodes have only the second
    import config, helpers
"""
MAIN = """
    OPTIONS_OF_POOL = json.loads(os.environ["POOL"])

    def open_pool(**options):
        if OPTIONS_OF_POOL is None:
            return ProcessPoolExecutor(2, multiprocessing.get_context("fork"), **options)
        import gridtui
        return gridtui.Executor(**OPTIONS_OF_POOL, **options)

    outcomes, grid = {}, OPTIONS_OF_POOL and open_pool()
    for case in os.environ["CASES"].split():
        print(f"case {case}", file=sys.stderr)
        try:
            # A forked worker never sees later changes. Its pool is closed, so that the next fork finds no threads.
            with contextlib.nullcontext(grid) if grid else open_pool() as case_pool:
                outcomes[case] = repr(globals()[case](case_pool))
        except Exception as error:
            outcomes[case] = "".join(traceback.format_exception_only(error))
    print(json.dumps(outcomes))
"""


@dataclass
class ScriptRun:
    folder: Path
    outcomes: dict[str, str]
    warnings: dict[str, str]


def run_script(root: Path, options: dict[str, object] | None, cases: list[str]) -> ScriptRun:
    folder = root / "project"
    script = "\n".join(map(textwrap.dedent, [IMPORTS, *SAME.values(), OTHERS, MAIN]))
    for name, text in {**MODULES, **FILES, "main.py": script}.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(textwrap.dedent(text))
    variables = {"POOL": json.dumps(options), "CASES": " ".join(cases), "FROM_SHELL": "1"}
    variables["XDG_STATE_HOME"] = str(root / "state")
    command = [sys.executable, "main.py", "--seed", "4"]
    done = subprocess.run(command, cwd=folder, env=os.environ | variables, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    warnings = dict(part.split("\n", 1) for part in done.stderr.split("case ")[1:])
    return ScriptRun(folder, json.loads(done.stdout), warnings)


@pytest.fixture(scope="module")
def expected(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    return run_script(tmp_path_factory.mktemp("fork"), None, list(SAME)).outcomes


@pytest.fixture(scope="module", params=[{}, {"project": "."}], ids=["alone", "project"])
def run(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ScriptRun]:
    need("rsync")
    root = tmp_path_factory.mktemp("grid")
    inventory = root / "inventory.yaml"
    inventory.write_text("all:\n  hosts:\n    here: {ansible_connection: local, gridtui_slots: 64}\n")
    packages = str(root / "dist-packages")
    options = {"inventory": str(inventory), "env": {"PYTHONPATH": packages}, "mounts": [packages]}
    try:
        yield run_script(root, options | request.param, [*SAME, *OTHER_NAMES])
    finally:
        leftovers.end(root)


@pytest.mark.parametrize("case", SAME)
def test_the_result_is_that_of_a_process_pool(run: ScriptRun, expected: dict[str, str], case: str) -> None:
    assert "Error" not in expected[case]
    assert run.outcomes[case] == expected[case]
    warnings = [line for line in run.warnings[case].splitlines() if not re.search("is waiting|weights.big", line)]
    assert case == "connection" or not warnings


def test_a_module_that_the_node_imports_again_is_named(run: ScriptRun) -> None:
    assert "has imported the module database again" in run.warnings["connection"]
    assert "has imported the module plugin again" in run.warnings["computed_import"]


def test_variables_that_are_not_sent_are_named(run: ScriptRun) -> None:
    assert "API_TOKEN" in run.warnings["unsent_variables"]
    assert "FROM_SHELL" in run.warnings["unsent_variables"]
    assert "reads the variable LATE_NAME" in run.warnings["computed_variable"]
    stored = [path for path in (run.folder.parent / "state").rglob("*") if path.is_file()]
    assert not [path for path in stored if b"hunter2" in path.read_bytes()]


def test_a_function_that_inspects_the_script_is_named(run: ScriptRun) -> None:
    named = re.findall(r"(\w+) looks into the script", "".join(run.warnings.values()))
    assert set(named) == {"find_metric", "list_limits", "evaluate"}


def test_a_set_whose_order_matters_is_named(run: ScriptRun) -> None:
    assert re.findall(r"the set (\w+) has another order", run.warnings["iterate_set"]) == ["SPECIES"]


def test_a_seed_in_the_initializer_is_named(run: ScriptRun) -> None:
    assert "the initializer sets its seed in every job" in run.warnings["seeding_initializer"]


def test_a_generator_that_all_jobs_get_in_one_state_is_named(run: ScriptRun) -> None:
    assert re.findall(r"the generator in (\w+)", "".join(run.warnings.values())) == ["GENERATOR", "SIMULATION"]


def test_a_filled_cache_is_named_despite_the_level_of_the_root_logger(run: ScriptRun) -> None:
    assert "nodes do not get the cached results of load_options" in run.warnings["filled_cache"]


def test_a_secret_in_a_sent_variable_is_named(run: ScriptRun) -> None:
    assert "the value of HUB_TOKEN is in the data" in run.warnings["embedded_secret"]
    assert "the value of DB is in the data" in run.warnings["secret_from_file"]
    assert "horses" not in run.warnings["embedded_secret"]


def test_ignored_files_are_named_once(run: ScriptRun, request: pytest.FixtureRequest) -> None:
    has_project = "project" in request.node.name
    assert "".join(run.warnings.values()).count("ignored files stay here: weights.big") == has_project


def test_each_call_has_the_variables_of_its_moment(run: ScriptRun) -> None:
    assert run.outcomes["variable_per_call"] == "['a', 'b']"


def test_a_setting_that_is_not_repeated_is_named(run: ScriptRun) -> None:
    assert "conditional.py:4 may change an installed package" in run.warnings["conditional_setting"]
    line = (run.folder / "main.py").read_text().splitlines().index("    seeded.seed(1)") + 1
    assert re.findall(r"main.py:(\d+) may change", "".join(run.warnings.values())) == [str(line)]
    assert re.findall(r"preparation.py:(\d+) may change", "".join(run.warnings.values())) == ["3"]


def test_a_later_change_of_directory_does_not_change_the_project(run: ScriptRun) -> None:
    assert run.outcomes["change_directory"] == "False"


def test_paths_lead_into_the_project_or_are_named(run: ScriptRun, request: pytest.FixtureRequest) -> None:
    if "project" in request.node.callspec.params["run"]:
        assert run.outcomes["project_paths"] == "(True, True)"
        assert run.outcomes["relative_lookup"] == "True"
        assert not run.warnings["project_paths"] + run.warnings["relative_lookup"]
        assert (run.outcomes["listing"], run.warnings["listing"]) == ("['input.txt']", "")
        assert "not in your working directory data" in run.warnings["subfolder"]
        renamed = [path.name for path in run.folder.glob("log-*.txt")]
        assert renamed
        assert all(name in run.warnings["append_to_one_file"] for name in renamed)
    else:
        assert "has listed its working directory" in run.warnings["listing"]
        assert "has looked for data/a.csv" in run.warnings["relative_lookup"]


def test_the_joblib_backend(run: ScriptRun) -> None:
    assert run.outcomes["joblib_backend"] == "[[0.75, 1.75], [0.75, 1.75]]"


def test_files_travel_with_a_project_or_the_option_is_named(run: ScriptRun, request: pytest.FixtureRequest) -> None:
    if "project" in request.node.callspec.params["run"]:
        assert run.outcomes["read_file"] == "'content'"
        assert [(run.folder / name).read_text() for name in ("first.txt", "second.txt")] == ["saved", "saved"]
        assert "fix:" not in run.warnings["write_files"]
        assert not list(run.folder.glob(".gridtui-*"))
    else:
        assert 'project="."' in run.outcomes["read_file"]
        assert run.warnings["write_files"].count('project="."') == 1


LAZY_SCRIPT = """
    lazy import config
    lazy import absent
    lazy from fractions import Fraction
    import gridtui

    def halve():
        return str(Fraction(config.helpers.SIZE, 2))

    def use_absent():
        return absent.value

    def annotated(value: Unknown = 0):
        return value

    with gridtui.Executor("inventory.yaml") as pool:
        print(pool.submit(halve).result())
        for function in use_absent, annotated:
            try:
                pool.submit(function)
            except gridtui.errors.UsageError as error:
                print(error.message, error.hint)
"""


def test_lazy_imports_and_annotations(tmp_path):
    (tmp_path / "inventory.yaml").write_text("all: {hosts: {here: {ansible_connection: local, gridtui_slots: 64}}}")
    (tmp_path / "main.py").write_text(textwrap.dedent(LAZY_SCRIPT))
    (tmp_path / "config.py").write_text("lazy import helpers")
    (tmp_path / "helpers.py").write_text("SIZE = 3")
    variables = os.environ | {"XDG_STATE_HOME": str(tmp_path / "state")}
    try:
        printed = subprocess.check_output([sys.executable, "main.py"], cwd=tmp_path, env=variables, text=True)
    finally:
        leftovers.end(tmp_path)
    result, absent, annotated = printed.splitlines()
    assert result == "3/2"
    assert "No module named 'absent'" in absent and "import it within the function" in absent
    assert "'Unknown' is not defined" in annotated and "from __future__ import annotations" in annotated
