"""What `meshlb explain` finds at a forward proxy."""

from meshlb.admin.commands.forward_lookup import forward_keys, forward_route
from tests.runtime.proxy.listeners.forward_proxy import pinned, port_of, with_parents


async def test_a_client_and_its_destination_lead_to_their_pin_in_any_spelling(tmp_path):
    async with pinned(tmp_path) as service:
        rig = service.rig
        for text, is_found in {
            "127.0.0.1 a.test": True,
            "::ffff:127.0.0.1 A.test.": True,
            "127.0.0.2 a.test": False,
            "\udcff a.test": False,
        }.items():
            keys = forward_keys(f"{text}:{port_of(rig)}", rig.plane.listeners)
            assert any(key in rig.table.pins for key in keys) is is_found


async def test_a_url_is_explained_with_its_parents_or_its_refusal(tmp_path):
    options = 'direct = ["near.test:*"]\nnot_from = ["127.0.0.9"]'
    async with with_parents(tmp_path, options=options) as rig:
        (listener,) = rig.plane.listeners
        for host, client, words in (
            ("a.test", "", f"or else 127.0.0.1:{rig.origins['second'].port}"),
            ("near.test", "", "directly"),
            ("a.example", "", "not in `allow`"),
            ("a.test", "127.0.0.9", "`not_from`"),
        ):
            route = forward_route(listener, f"{host}:{port_of(rig)}", "", client=client, user="")
            assert words in route.action
