"""Rechecks the clients that are connected already, when access rules change or certificates expire.

A reload takes `rules_in_force` before it changes anything, and passes them to `review_changed`
afterwards. So only the listeners whose rules differ have to look at their clients.
"""

from collections.abc import Callable, Collection, Mapping

from meshlb.config.schema import Settings
from meshlb.hooks import Notification
from meshlb.proxy.admission.client_register import ClientRegister
from meshlb.proxy.data_plane.listener_resources import ListenerResources
from meshlb.proxy.data_plane.reload_preparation import PreparedChange
from meshlb.proxy.listeners.listener import StreamListener
from meshlb.proxy.listeners.listener_set import ListenerSet


class AccessReview:
    """Applies the current access rules of a data plane to its connected clients.

    Attributes:
        on_certificate_expiry: called when the certificate of a connected client may have expired.
            After an upgrade, it has the node's earlier processes recheck their clients too.
    """

    def __init__(
        self,
        listeners: ListenerSet,
        clients: ClientRegister,
        resources: ListenerResources,
        settings: Callable[[], Settings],
    ) -> None:
        self._listeners = listeners
        self._clients = clients
        self._resources = resources
        self._settings = settings
        self.on_certificate_expiry: Notification[()] = Notification()

    def rules_in_force(self) -> dict[str, tuple[object, ...]]:
        """Return the access rules of each listener by its name, as a tuple that is only compared.

        The tuple has the listener's settings, its TLS requirements for clients, the users of its
        forward proxy, and the users of each route with a `users_file`.
        """
        tls = self._resources.tls
        forward = self._resources.forward_routes
        users = self._resources.users
        return {
            listener.name: (
                listener,
                tls[listener.name].client_requirements if listener.name in tls else None,
                forward[listener.name].users if listener.name in forward else None,
                *(users.get(route.users_file) for route in listener.routes if route.users_file),
            )
            for listener in self._settings().listeners
        }

    def review_changed(self, old_rules: Mapping[str, object], change: PreparedChange) -> None:
        """Recheck the connected clients of each listener whose access rules have changed."""
        new_rules = self.rules_in_force()
        # A listener that is missing from `old_rules` is new.
        changed = {name for name in new_rules if old_rules.get(name) not in (None, new_rules[name])}
        # A changed Kubernetes site may have new access rules too; the tuples do not cover sites.
        changed |= {
            name for name, pools in change.listener_pools.items() if pools.has_new_access_rules
        }
        self.review_clients(changed)

    def review_expired(self, listener: str) -> None:
        """Recheck the clients of a listener, as the certificate of one may have expired."""
        self.review_clients([listener])
        self.on_certificate_expiry.notify()

    def review_clients(self, listener_names: Collection[str]) -> None:
        """Check the connected clients of these listeners against the current access rules."""
        to_review = {
            # The type tells UDP listeners from the others.
            (each.name, type(each)): each
            # A removed listener may still drain under the same name. The current one comes last in
            # this order, and so wins.
            for each in reversed([*self._listeners])
            if each.name in listener_names
        }
        # The clients of a removed listener follow the rules of its successor.
        stream_listeners = [each for each in self._listeners if isinstance(each, StreamListener)]
        for each in stream_listeners:
            successor = to_review.get((each.name, type(each)), each)
            if successor is not each:
                each.context.gate.use_successor_policy(successor.context.gate.access_policy)

        for listener in to_review.values():
            listener.recheck_access(*self._clients.of_listener(listener.name))
