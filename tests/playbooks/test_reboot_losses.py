"""What the playbook `reboot` names before it starts."""

from .test_losses import describe


def test_a_kernel_without_the_module_for_the_gpu_is_a_loss():
    report = describe("reboot", {"reboot_force": "true"}, reboot="no_gpu=6.8.0-47-generic\nwhy=", uses="end")
    assert "the kernel 6.8.0-47-generic lacks the module" in report
