"""Configures a listener's HTTP parsers from its settings and its pools' sticky rules.

A head is the start line and the header fields of a message. The parsers cache heads that repeat,
and all clients of the listener share them. They depend on the pools because, for example, they
strip the pools' load-balancer cookies from requests.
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
from meshlb.upstream.pool import PoolSummary

_COOKIE_NAME: Final = re.compile(rb"[:;] ?([^\s:;=]+)=")


class HeadParsers:
    """The parsers of one listener.

    Attributes:
        parser, http2_parser: parse the heads of HTTP/1 and HTTP/2 requests; a reload replaces them.
        bytes_max: the largest size of a request's head.
        reads_soap: whether a sticky rule of some pool reads the SOAP Header in request bodies.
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
        """Create the response parser. The request parsers exist only after `apply`."""
        self.response_parser = ResponseParser()
        self._http2_blocks: Memo[bytes] = Memo()

    def apply(
        self,
        settings: ListenerSettings,
        pools: ListenerPools,
        needs: Collection[PoolSummary],
        address: Address,
    ) -> None:
        """Rebuild the request parsers for new settings.

        Args:
            needs: what each of the listener's pools needs from requests, such as cookies.
            address: the listener's address, which stands in for a missing `Host`.
        """
        self.bytes_max = settings.max_head_bytes
        self._dropped_cookies = pools.cookie_names
        make_parser = partial(
            ForwardRequestParser if settings.protocol == "forward" else RequestParser,
            head_bytes_max=self.bytes_max,
            drop_cookies=pools.cookie_names,
            # The pools of Kubernetes sites have further cookies, which depend on the host.
            drop_cookies_for_host=pools.cookie_names_at if pools.has_sites else None,
            default_host=str(address).encode(),
            keeps_only_plain_names=settings.drop_underscore_headers,
        )
        self.parser = make_parser()
        self.http2_parser = make_parser(minor=2)  # This minor version stands for HTTP/2.

        self.reads_soap = any(pool_needs.reads_soap for pool_needs in needs)
        load_balancer_cookies = (
            pool_needs.cookie_name.encode() for pool_needs in needs if pool_needs.cookie_name
        )
        # `app_cookies` are the applications' own cookies that sticky rules read.
        self.session_cookies = frozenset(load_balancer_cookies).union(
            *(pool_needs.app_cookies for pool_needs in needs)
        )

    def drops_cookies_of(self, pools: ListenerPools) -> bool:
        """Return whether the parsers take exactly the cookies of `pools` out of requests."""
        return self._dropped_cookies == pools.cookie_names

    def has_session_cookie(self, partial_head: bytes) -> bool:
        """Return whether the unparsed start of a request seems to have a sticky rule's cookie."""
        return not self.session_cookies.isdisjoint(_COOKIE_NAME.findall(partial_head))

    def http2_block_of(self, response: ResponseHead) -> bytes:
        """Return the HPACK header block for `response`. It is cached, because responses repeat."""
        # The cache key is the head as it would be sent to an HTTP/1.1 client.
        block = self._http2_blocks.get(response.keep_alive_head)
        if block is None:
            block = encode(
                [(b":status", b"%d" % response.status), *field_list(response.lines_to_forward)]
            )
            self._http2_blocks.keep(response.keep_alive_head, block)
        return block
