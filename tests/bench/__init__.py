"""What `make bench` measures, and what it is to reach.

`README.md` here has the figures. A ratio is to the better of HAProxy and nginx in the same
run, unless another peer is named. `frame` says what a bench is.

- HTTP: CPU of a sticky request 1.0, without the compiled part 1.3; requests a second with two
  workers 1.0; p50 and p99 under half of the load that saturates 1.0.
- HTTPS: CPU of a request by HTTP/1.1, also plain, and of a WebSocket message 0.8; every other row
  of `https` but the memory 1.0; clients that keep no cookies leave no pins.
- As deployed: CPU of a request in each row of `deployed` 1.0, in `ingress` and `everything` 0.8;
  with 100,000 sessions, and with two workers, 1.0. A request with one option takes 1.8 of one
  without it, unless it has to compress, read a file or ask a service (`options`).
- Whole visits at three nodes (`visits`): CPU of each kind 1.0, of HAProxy, nginx or Squid.
- 10,000 devices that send by UDP (`datagrams`): CPU of a datagram 0.7 of nginx, and at least its
  rate without loss, also with `transparent`.
- A known MQTT device (`mqtt`): CPU of a connection 1.5 of HAProxy with the same rule.
- With buffers, another request waits 1.0 of its time behind nginx (`slow_clients`).
- WebSockets: added round trip and CPU of a message 1.0; bulk for a second of CPU 2; memory of an
  idle one with a pin 1,000 bytes.
- When a node dies (`storm`): CPU of a reconnect, time until 99 % are back, and the worst delay of
  a client that stayed 1.0.
- With floating addresses, no real client goes unserved for more than 15 s; without them, the drill
  names the dead address (`clients`).
- A collector without power costs its devices 10 s of syslog, and a stopped one 2 s, or 10 s with
  `transparent` (`collectors`).
- No event splits a room, and no planned event loses an edit (`rooms`, `editors`).
- Ten times the size costs at most 15 times as much, and stalls a node for 100 ms (`tenfold`).
- At 3 and 10 times its capacity, a node serves 80 and 50 % of it, and answers `/readyz` within 1 s
  (`overload`).
- Ingress objects (`ingresses`): a start with 1,000 and 3,000 takes 3 and 6 s of CPU, and a new one
  0.05 s; other hosts wait at most 0.1 s, whatever a namespace applies.
- New sessions (`sessions`): CPU 1.2 of HAProxy's peers, also with TLS between nodes; 1 kB to the
  disk for each, and 20 MB in an idle day. A killed node is ready in 3 times HAProxy's time, and an
  empty one takes 70 MB. All nodes see a pin after 1 ms, under load after 5 ms (p99, `visibility`).
- A node starts with half of the CPU time of release eaee650. An empty one joins with a million pins
  in 1 s. A pin takes 120 bytes, and the event loop never lags by more than 20 ms.
- A million visitors who have left keep 15 MB of the heap (`memory`).
- A million sessions (`scale`), against 10,000: CPU of a read, a write and a new pin 1.3; bytes to
  disk 3; a heap of 300 MB beyond the caches' budget.
- Redis clients (`sessions`): CPU of a read, touch or write 1.0 of etcd, of a new key 1.3; of a
  publication 5 of Redis. The time of an Express request with its session 1.3 of Redis.

These goals are missed: the time of an Express request, whose renewal waits for two disks; `memory`,
after a high peak of live sessions; in `visits`, browsers, Socket.IO and, narrowly, UDP flows; most
of `storm`; in `https`, new connections, WebSocket messages, and HTTP/1.1 without cookies; in
`deployed`, 100,000 addresses; in `options`, mapped URLs and cookies, `hash_by` and SOAP; in
`ingresses`, a new host among 3,000 and the wait of other hosts; the CPU of requests in Python; CPU,
bulk and memory of WebSockets; the delay of new pins; in `sessions`, most goals for CPU, and the
memory of an empty node; memory after upgrades; and in some runs the latency under half of the load,
the waits in `slow_clients`, and the rate with two workers.
So are, in `scale`, the CPU of a write with its background work, and of a read just after a start.
In `datagrams`, the CPU narrowly misses its goal at 2,000 a second, without `transparent`.
A client also waits longer than the intended 250 ms during the restore of a million sessions.

The figures are those of these commands, on a quiet machine; what is not listed takes no arguments:

    export BENCH_RIVALS=installed OPENSSL_CONF=/dev/null     # the peers in PATH, default curves
    make bench BENCH=http BENCH_ARGS="--browsers --rounds 3 --seconds 2"
    make bench BENCH=deployed                 # and with --sessions 100000, and with --workers 2
    make bench BENCH=storm BENCH_ARGS="--rounds 3"
    make bench BENCH=rooms                    # and with --proxies meshlb --workers 2
    make bench BENCH=collectors BENCH_ARGS="--otlp /path/to/its/venv"
    make bench BENCH=https BENCH_ARGS="--rounds 3 --seconds 0.7"
    make bench BENCH=latency BENCH_ARGS="--rounds 4 --seconds 3"
    make bench BENCH=bodies BENCH_ARGS="--rounds 5 --seconds 1"
    make bench BENCH=kinds BENCH_ARGS="--rounds 2"
    make bench BENCH=workers BENCH_ARGS="--rounds 7 --seconds 3"
    make bench BENCH=crowds BENCH_ARGS="--rounds 6"
    make bench BENCH=slow_clients BENCH_ARGS="--rounds 5"
    make bench BENCH=start BENCH_ARGS="--beside release=/path/to/its/python"
    make bench BENCH=scale BENCH_ARGS="--count 10000"
    make bench BENCH=express BENCH_ARGS="--rounds 5 --seconds 4"            # and --rate 100
"""
