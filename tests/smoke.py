"""The shortest real use of the main commands, for the smoke tests.

They run on loopback, from the installed wheel, and in the lab.

`run(*words)` runs gridtui on an inventory of the nodes `names`, and returns a `Done`.
"""


def check(run, names):
    done = run("check", "--json")
    assert done.status == 0, done
    assert {node["name"]: node["state"] for node in done.json["nodes"]} == dict.fromkeys(names, "OK")


def execute(run, names):
    done = run("exec", "--json", "--", "echo $((6 * 7)); exit 3")
    assert done.status == 1, done
    assert {result["node"]: (result["exit"], result["stdout"]) for result in done.json["results"]} == dict.fromkeys(
        names, (3, "42\n")
    )


def push(run, names, folder, destination):
    (folder / "pushed.txt").write_text("grün\n")
    done = run("push", folder / "pushed.txt", destination)
    assert done.status == 0, done
    results = run("exec", "--json", "--", "cat", destination).json["results"]
    assert [result["stdout"] for result in results] == ["grün\n"] * len(names)


def run_job(run):
    done = run("job", "submit", "--wait", "--", "echo $((6 * 7))")
    assert done.status == 0, done
    assert run("job", "logs", "1").stdout == "42\n"
