"""The rest of a parent proxy that has failed."""

import trio

from meshlb.config.schema.listener import ParentSettings
from meshlb.model import Address
from meshlb.upstream.parent_proxies import PARENT_COOLDOWN_S, Parent


async def test_after_its_rest_a_parent_gets_one_request_until_it_responds(autojump_clock):
    parent = Parent(ParentSettings.model_construct(url=Address("a.test", 1)), "proxy")
    parent.note_failure("it does not answer")
    assert parent.is_in_cooldown()
    await trio.sleep(PARENT_COOLDOWN_S)
    assert not parent.is_in_cooldown()
    parent.note_attempt()
    assert parent.is_in_cooldown()
    parent.note_response()
    parent.note_attempt()
    assert not parent.is_in_cooldown()
