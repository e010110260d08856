"""A source of pods for a rig whose Kubernetes Services have none."""

from meshlb.upstream.discovery.pod_source import PodSource


class NoPods(PodSource):
    def pods(self, source):
        return ()

    def age_and_fault(self, source):
        return 0.0, ""
