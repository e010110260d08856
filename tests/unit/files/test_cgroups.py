from meshlb.files.cgroups import own_cgroups


def test_the_groups_of_a_controller_reach_up_to_its_root(tmp_path):
    (tmp_path / "self").mkdir()
    (tmp_path / "self/cgroup").write_text("4:memory:/a\n3:cpu,cpuacct:/b\n")
    assert [*own_cgroups("memory", tmp_path, tmp_path)] == [
        tmp_path / "memory/a",
        tmp_path / "memory",
    ]
