"""Print the kernel releases in the group `web`: python exec.py"""

import gridtui

for nodes, result in gridtui.connect().on("@web").run("uname -r").grouped().items():
    print(nodes, result.text if result.ok else result)
