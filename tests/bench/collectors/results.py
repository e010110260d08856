"""Compares what devices have sent with what collectors have stored."""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from rich.console import Console
from rich.table import Table

from tests.bench.collectors.devices import Device
from tests.bench.collectors.receivers import Receiver
from tests.bench.collectors.site import SERVICES, Message


@dataclass
class Results:
    lost: dict[tuple[str, str], Counter[int]] = field(default_factory=lambda: defaultdict(Counter))
    """The lost messages of each device, by event and service."""
    places: dict[str, dict[int, str]] = field(default_factory=dict)
    """The collector of each device's last syslog datagram, by event."""
    totals: dict[str, Counter[str]] = field(default_factory=lambda: defaultdict(Counter))
    """Further counts of each service, by their title."""


def count(
    sent: Mapping[Message, str], devices: Sequence[Device], receivers: Sequence[Receiver]
) -> Results:
    """Return the fate of the messages in `sent`, which has the event of each."""
    results = Results()
    totals = results.totals
    totals["sent"].update(message.service for message in sent)
    addresses = {device.number: device.host.address for device in devices}
    places: dict[Message, str] = {}
    for receiver in receivers:
        latest = Counter[tuple[str, int]]()
        for message, source in receiver.received():
            service, device, number = message
            if message in places:
                totals["twice"][service] += 1
            elif message in sent:
                totals["out of order"][service] += number < latest[service, device]
                totals["with the device's address"][service] += source == addresses.get(device)
                places[message] = receiver.name
                latest[service, device] = number
    missing = totals["sent"].keys() - {message.service for message in places}
    assert not missing, f"no message has arrived by {missing}"
    for message, event in sent.items():
        if message not in places:
            results.lost[event, message.service][message.device] += 1
            totals["lost"][message.service] += 1
        if message.service == "syslog-udp":
            results.places.setdefault(event, {})[message.device] = places.get(message, "lost")
    return results


def show(name: str, results: Results) -> None:
    services = [service for service in SERVICES if service in results.totals["sent"]]
    title = f"{name}: messages lost (seconds' worth at the device that lost most)"
    table = Table("event", *services, "devices at c1+c2+c3+c4", title=title)
    for event, places in results.places.items():
        cells = []
        for service in services:
            lost = results.lost[event, service]
            worst_s = max(lost.values(), default=0) / SERVICES[service].per_s
            cells.append(f"{lost.total()} ({worst_s:.1f})" if lost else "0")
        spread = Counter(places.values())
        table.add_row(event, *cells, "+".join(str(spread[f"c{number}"]) for number in range(1, 5)))
    table.add_section()
    for label, counts in results.totals.items():
        table.add_row(f"in all: {label}", *(str(counts[service]) for service in services))
    Console(width=190).print(table)
