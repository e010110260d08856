"""Configures a listener's HTTP head parsers from its settings and its pools' sticky rules.

For example, the parsers strip the pools' load-balancer cookies from requests. All clients share the
parsers, which cache heads that repeat.
"""

import re
from collections.abc import Collection
from functools import partial
from typing import Final

from meshlb.bounded import Memo
from meshlb.config.schema import ListenerSettings
from meshlb.core.protocols.http.request import ForwardRequestParser, RequestParser
from meshlb.core.protocols.http.response import ResponseHead, ResponseParser
from meshlb.core.protocols.http2.hpack import encode
from meshlb.core.protocols.http2.translation import field_list
from meshlb.model import Address
from meshlb.proxy.routing.routes_from_settings import ListenerPools
from meshlb.upstream.pool import PoolNeeds

_COOKIE_NAME: Final = re.compile(rb"[:;] ?([^\s:;=]+)=")


class HeadParsers:
    """The parsers of one listener.

    Attributes:
        parser, http2_parser: parse the heads of requests; a reload replaces them.
        bytes_max: the longest head of a request.
        reads_soap: a rule of a pool also needs the SOAP Header of requests.
        session_cookies: the names of the cookies that sticky rules read.
    """

    __slots__ = (
        "_dropped_cookies",
        "_http2_blocks",
        "bytes_max",
        "http2_parser",
        "parser",
        "reads_soap",
        "response_parser",
        "session_cookies",
    )

    def __init__(self) -> None:
        """Call `apply` next."""
        self.response_parser = ResponseParser()
        self._http2_blocks: Memo[bytes] = Memo()

    def apply(
        self,
        settings: ListenerSettings,
        pools: ListenerPools,
        needs: Collection[PoolNeeds],
        address: Address,
    ) -> None:
        """Rebuild the request parsers for new settings; `address` is the default `Host`."""
        self.bytes_max = settings.max_head_bytes
        self._dropped_cookies = pools.cookie_names
        make_parser = partial(
            ForwardRequestParser if settings.protocol == "forward" else RequestParser,
            head_bytes_max=self.bytes_max,
            drop_cookies=pools.cookie_names,
            drop_cookies_at=pools.cookie_names_at if pools.has_sites else None,
            default_host=str(address).encode(),
        )
        self.parser, self.http2_parser = make_parser(), make_parser(minor=2)
        self.reads_soap = any(each.reads_soap for each in needs)
        cookies = (each.cookie_name.encode() for each in needs if each.cookie_name)
        self.session_cookies = frozenset(cookies).union(*(each.app_cookies for each in needs))

    def drops_cookies_of(self, pools: ListenerPools) -> bool:
        """Return whether the parsers take exactly the cookies of `pools` out of requests."""
        return self._dropped_cookies == pools.cookie_names

    def has_session_cookie(self, begun: bytes) -> bool:
        """Return whether the unparsed start of a request seems to have a sticky rule's cookie."""
        return not self.session_cookies.isdisjoint(_COOKIE_NAME.findall(begun))

    def http2_block_of(self, response: ResponseHead) -> bytes:
        """Return the HTTP/2 head of `response`, cached because responses repeat."""
        block = self._http2_blocks.get(response.kept)
        if block is None:
            block = encode([(b":status", b"%d" % response.status), *field_list(response.forward)])
            self._http2_blocks.keep(response.kept, block)
        return block
