"""What a node reports of its pools, by real probes."""

from meshlb.core.fitness.checks import Check
from meshlb.node.sensors.pools import SUBJECTS_MAX, PoolSensor
from tests.fakes.mesh import FakeMesh
from tests.runtime.proxy.rig import eventually, scripted


def reader(rig, *failing_elsewhere):
    mesh = FakeMesh("a")
    mesh.fitness.failures_elsewhere[Check.POOL] = failing_elsewhere
    sensor = PoolSensor(mesh, lambda: rig.plane.pools, rig.plane.backend_watch)

    def read():
        sensor.scan()
        return {each.subject: each.is_failing for each in sensor.readings()}

    return read


async def test_only_a_new_probe_proves_a_pool_that_another_node_doubts(tmp_path):
    async with scripted(tmp_path, health='interval = "10m"\ntimeout = "2s"') as rig:
        read = reader(rig, "app", "only-in-its-file")
        assert read() == {}
        await eventually(lambda: read() == {"app": False})


async def test_a_backend_that_is_out_for_failed_requests_is_no_fault_of_the_node(tmp_path):
    async with scripted(tmp_path) as rig:
        rig.backend().reason = "out of service"
        rig.backend().set_healthy(False)
        assert reader(rig)() == {}


async def test_pools_that_have_long_been_down_do_not_hide_a_new_fault(tmp_path):
    async with scripted(tmp_path, health='interval = "50ms"\ntimeout = "1m"') as rig:
        gone = f'{{ name = "s", address = "unix:{tmp_path}/no" }}'
        more = (f"\n[pool.p{number}]\nbackend = [{gone}]" for number in range(3 * SUBJECTS_MAX))
        await rig.reload(more="".join(more))
        read = reader(rig)
        await eventually(lambda: len(read()) == SUBJECTS_MAX)
        rig.origins["s1"].close()
        await eventually(lambda: read().get("app"))
        assert len(read()) == SUBJECTS_MAX
