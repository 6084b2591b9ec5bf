#!/usr/bin/python3
"""Fake GPUs.

`install` builds their files of /sys, /proc and /dev in one directory, where this file also becomes `bin/nvidia-smi`.

Formats: nvidia-smi(1), its DTD nvsmi_device_v12, the MIG User Guide, and the kernel's amdgpu and KFD documentation.

A card is a dict, and every key is optional: name, memory and used (MiB), load, processes ({PID: MiB}),
types ({PID: "C+G"}), names, mig (a list of such dicts), and a fault: lost, unlisted, ecc, hot, or vfio.
`vendor` is nvidia, amd, apu, intel, jetson, spark or wsl.
The fault of the whole driver is one of `FAILURES`, hangs, slow (for as many seconds as `DELAY`) or old.
"""

# ruff: noqa: T201
import json
import shutil
import sys
import time
from pathlib import Path

FAILURES = {
    "mismatch": ("Failed to initialize NVML: Driver/library version mismatch\nNVML library version: 550.120", 18),
    "unloaded": ("NVIDIA-SMI has failed because it couldn't communicate with the NVIDIA driver.\n", 9),
}
VENDORS = {"nvidia": "0x10de", "amd": "0x1002", "apu": "0x1002", "intel": "0x8086"}
MIB = 1 << 20
DELAY = 12


def install(root, cards, fault=""):
    """Create the tree, or replace what it shows. The directories that a lab node mounts stay."""
    for folder in ("sys/bus/pci/devices", "sys/class/drm", "sys/class/kfd", "proc/driver", "dev", "bin"):
        (root / folder).mkdir(parents=True, exist_ok=True)
        for old in (root / folder).iterdir():
            shutil.rmtree(old) if old.is_dir() else old.unlink()
    defaults = {
        "vendor": "nvidia",
        "name": "NVIDIA RTX A5000",
        "memory": 24564,
        "load": 0,
        "processes": {},
        "fault": "",
    }
    cards = [
        {**defaults, "bus": f"0000:{at + 1:02x}:00.0", "uuid": f"GPU-{at:08x}-aaaa-bbbb-cccc-0123456789ab", **card}
        for at, card in enumerate(cards)
    ]
    files = {"sys/class/kfd/kfd/topology/nodes/0/properties": "cpu_cores_count 8\ndrm_render_minor 0"}
    for at, card in enumerate(cards):
        card["minor"] = len(cards) - 1 - at  # minor numbers need not follow the bus
        files |= _describe_files(root, at, card)
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"{text}\n")
    listed = [
        card
        for card in cards
        if card["vendor"] in ("nvidia", "jetson", "spark", "wsl") and card["fault"] not in ("unlisted", "vfio")
    ]
    (root / "state.json").write_text(json.dumps({"cards": listed, "fault": fault}))
    (root / "calls").write_text("")
    (root / "calls").chmod(0o666)
    if fault or any(card["vendor"] in ("nvidia", "jetson", "spark", "wsl") for card in cards):
        shutil.copyfile(__file__, root / "bin/nvidia-smi")
        (root / "bin/nvidia-smi").chmod(0o755)


def _describe_files(root, at, card):
    if card["vendor"] == "jetson":
        return {"dev/nvidiactl": "", "dev/nvmap": "", "dev/nvgpu/igpu0/ctrl": ""}
    if card["vendor"] == "spark":
        return {"dev/nvidiactl": "", "dev/nvidia0": ""}
    if card["vendor"] == "wsl":
        return {"dev/dxg": ""}
    device = f"sys/bus/pci/devices/{card['bus']}"
    drm = f"sys/class/drm/card{at}/device"
    minor = 128 + at
    files = {f"{folder}/vendor": VENDORS[card["vendor"]] for folder in (device, drm)}
    files |= {
        f"{device}/class": "0x030000",
        f"{drm}/drm/renderD{minor}/dev": f"226:{minor}",
        f"dev/dri/renderD{minor}": "",
    }
    if card["vendor"] == "nvidia":
        (root / device).mkdir()
        (root / device / "driver").symlink_to("../../drivers/" + ("vfio-pci" if card["fault"] == "vfio" else "nvidia"))
        uuid = "GPU-????????-????-????-????-????????????" if card["fault"] == "unlisted" else card["uuid"]
        files[f"proc/driver/nvidia/gpus/{card['bus']}/information"] = (
            f"GPU UUID: \t {uuid}\nDevice Minor: \t {card['minor']}"
        )
        files |= {"dev/nvidiactl": "", f"dev/nvidia{card['minor']}": ""}
        if card.get("mig"):
            files["proc/driver/nvidia-caps/mig-minors"] = (
                f"config 1\ngpu{card['minor']}/gi1/access 12\ngpu9/gi1/access 1227"
            )
            files |= {"dev/nvidia-caps/nvidia-cap12": "", "dev/nvidia-caps/nvidia-cap1227": ""}
    elif card["vendor"] != "intel":
        node = f"sys/class/kfd/kfd/topology/nodes/{at + 1}"
        files |= {
            f"{drm}/device": "0x744c",
            f"{drm}/uevent": f"DRIVER=amdgpu\nPCI_SLOT_NAME={card['bus']}",
            f"{drm}/gpu_busy_percent": card["load"],
            f"{drm}/mem_info_vram_total": card["memory"] * MIB,
            f"{drm}/mem_info_vram_used": _used(card) * MIB,
            f"{drm}/hwmon/hwmon{at}/{'in1' if card['vendor'] == 'apu' else 'in0'}_input": 900,
            f"{node}/gpu_id": 4000 + at,
            f"{node}/properties": f"cpu_cores_count 0\ndrm_render_minor {minor}",
            "dev/kfd": "",
        }
        files |= {f"sys/class/kfd/kfd/proc/{pid}/vram_{4000 + at}": mib * MIB for pid, mib in card["processes"].items()}
    return files


def _used(card):
    return card.get("used", 0) + sum(card.get("processes", {}).values())


def _query(index, card):
    hot = "Active" if card["fault"] == "hot" else "Not Active"
    values = {
        "index": index,
        "uuid": card["uuid"],
        "name": card["name"],
        "utilization.gpu": "[N/A]" if "mig" in card else card["load"],
        "memory.total": card["memory"],
        "memory.used": _used(card),
        "memory.free": card["memory"] - _used(card) - 320,
        "temperature.gpu": 35 + card["load"] // 2,
        "power.draw": f"{20 + 2 * card['load']:.2f}",
        "pci.bus_id": f"0000{card['bus'].upper()}",
        "ecc.errors.uncorrected.volatile.total": 2 if card["fault"] == "ecc" else "[N/A]",
        "clocks_throttle_reasons.hw_thermal_slowdown": hot,
        "clocks_throttle_reasons.sw_thermal_slowdown": hot,
        "mig.mode.current": "Enabled" if "mig" in card else "[N/A]",
    }
    if card["vendor"] == "jetson":
        return dict.fromkeys(values, "[N/A]") | {"index": index, "uuid": card["uuid"][4:], "name": "Orin (nvgpu)"}
    if card["vendor"] == "spark":
        return values | {f"memory.{name}": "[N/A]" for name in ("total", "used", "free")} | {"name": "NVIDIA GB10"}
    return values


def _print_xml(cards):
    def show(tag, **children):
        print(f"\t\t<{tag}>", *(f"\t\t\t<{name}>{value}</{name}>" for name, value in children.items()), sep="\n")

    for card in cards:
        print(f'\t<gpu id="0000{card["bus"].upper()}">')
        for at, one in enumerate(card.get("mig", ())):
            show("mig_device", index=at, gpu_instance_id=at + 1, compute_instance_id=0)
            show(
                "fb_memory_usage",
                total=f"{one['memory']} MiB",
                used=f"{_used(one)} MiB",
                free=f"{one['memory'] - _used(one)} MiB",
            )
            show("bar1_memory_usage", total="16383 MiB", used="0 MiB", free="16383 MiB")
        for at, one in enumerate(card.get("mig") or [card]):
            ids = {"gpu_instance_id": at + 1, "compute_instance_id": 0}
            ids = ids if "mig" in card else dict.fromkeys(ids, "N/A")
            for pid, mib in one.get("processes", {}).items():
                kind = one.get("types", {}).get(pid, "C")
                show("process_info", **ids, pid=pid, type=kind, process_name="python", used_memory=f"{mib} MiB")


def main(arguments):
    root = Path(__file__).resolve().parent.parent
    with (root / "calls").open("a") as calls:
        print(*arguments, file=calls)
    state = json.loads((root / "state.json").read_text())
    option, _, names = arguments[0].partition("=")
    if state["fault"] == "hangs":
        time.sleep(60)
    if state["fault"] == "slow":
        time.sleep(DELAY)
    if state["fault"] == "old" and "mig.mode.current" in names:
        print('Field "mig.mode.current" is not a valid field to query.\n')
        return 2
    if state["fault"] in FAILURES or not state["cards"]:
        text, status = FAILURES.get(state["fault"], ("No devices were found", 6))
        print(text)
        return status
    if option == "-q":
        _print_xml(state["cards"])
    for index, card in enumerate(state["cards"]):
        if card["fault"] == "lost":
            print(f"Unable to determine the device handle for GPU{index}: {card['bus'].upper()}: Unknown Error")
        elif option == "--query-gpu":
            print(*map(_query(index, card).get, names.split(",")), sep=", ")
        elif option == "--query-compute-apps":
            for pid, mib in (pair for one in card.get("mig") or [card] for pair in one.get("processes", {}).items()):
                name = card.get("names", {}).get(pid, "python")
                values = {"gpu_uuid": card["uuid"], "pid": pid, "used_memory": mib, "process_name": name}
                print(*map(values.get, names.split(",")), sep=", ")
        elif option == "-L":
            print(f"GPU {index}: {card['name']} (UUID: {_query(index, card)['uuid']})")
            for at, _ in enumerate(card.get("mig", ())):
                print(f"  MIG 1g.10gb     Device  {at}: (UUID: MIG-{index}-{at})")
    return 15 if any(card["fault"] == "lost" for card in state["cards"]) else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
