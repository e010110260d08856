# Generated from docs/monitoring/alerts.yml by docker/manifests.
groups:
  - name: meshlb-findings
    rules:
      # Everything that `meshlb status` reports, once for the cluster.
      - alert: MeshlbFinding
        # `for: 1m` would start again whenever the text changes.
        expr: |
          max by (job, kind, id, text, severity) (meshlb_finding{muted="false"})
            and on (job, id) meshlb_finding offset 1m
        labels:
          severity: '{{ if eq $labels.severity "error" }}page{{ else }}ticket{{ end }}'
        annotations:
          summary: "{{ $labels.text }}"
          description: >-
            `meshlb status` on any node shows the causes, and the section `{{ $labels.kind }}` of
            troubleshooting.md says what to do. `meshlb mute {{ $labels.id }}` mutes it for an hour.

  - name: meshlb-clients
    rules:
      - alert: MeshlbSlow
        expr: |
          histogram_quantile(0.95,
            sum by (listener, pool, le) (rate(meshlb_http_first_byte_seconds_bucket[5m]))) > 2
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "5% of the requests to pool {{ $labels.pool }} wait longer than {{ $value | humanizeDuration }}"
          description: >-
            Compare the backends. If all are slow, look at what they share, such as a database. If
            requests wait on purpose (long polling), raise the threshold or exclude the pool.

      - alert: MeshlbBackupServes
        expr: max by (pool) (meshlb_pool_reserve_used{reserve="backup"}) == 1
        for: 2m
        labels: { severity: ticket }
        annotations:
          summary: "New sessions of pool {{ $labels.pool }} go to a backup backend"
          description: >-
            No regular backend is up. Sessions stay on the backup after the others recover; to move
            them, run `meshlb maintenance BACKEND` for the backup.

      - alert: MeshlbBackendRefuses
        expr: sum by (pool, backend) (rate(meshlb_http_retries_total[5m])) > 0.1
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "Requests to backend {{ $labels.backend }} of pool {{ $labels.pool }} need retries"
          description: >-
            The backend did not accept them, so they were sent again, possibly to another one.
            Either it refuses connections (the log says `cannot connect to a backend`), or it closes
            idle connections early. In that case, raise its keep-alive timeout to 60 seconds or
            more.

      - alert: MeshlbBackendFull
        expr: sum by (pool, backend) (rate(meshlb_backend_waits_failed_total[5m])) > 0
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "Requests for backend {{ $labels.backend }} of pool {{ $labels.pool }} time out in the queue"
          description: >-
            The backend is at `max_connections`, and queued requests get 503 after `queue_timeout`.
            Add a backend, or find out why this one has become slow.

      - alert: MeshlbAcceptingPaused
        expr: increase(meshlb_accepting_paused_total[5m]) > 0
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "New clients have to wait at listener {{ $labels.listener }} of {{ $labels.instance }}"
          description: >-
            The node is at `max_connections` or out of file descriptors; its log says which. Raise
            that limit (for descriptors, `LimitNOFILE=` under systemd), or add a node.

      - alert: MeshlbOverloaded
        expr: >-
          sum by (instance, listener) (rate(meshlb_clients_shed_total[2m])) > 1
          or sum by (instance, listener) (rate(meshlb_client_wait_seconds_count[2m]))
          - sum by (instance, listener) (rate(meshlb_client_wait_seconds_bucket{le=~"1(.0)?"}[2m])) > 1
        for: 3m
        labels: { severity: page }
        annotations:
          summary: "Listener {{ $labels.listener }} of {{ $labels.instance }} is overloaded"
          description: >-
            More clients arrive than the node can serve: they wait longer than a second, or are
            shed. Give it more CPU and `workers`, or add a node. An ECDSA certificate makes
            handshakes cheaper than one with RSA.

  - name: meshlb-cluster
    rules:
      - alert: MeshlbNodeDown
        expr: up{job="meshlb"} == 0
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} does not respond"
          description: >-
            Clients that reach the other nodes keep their backends. Restart the node. If it will not
            return, run `meshlb forget` on another node, and remove its own address from DNS;
            the records of floating addresses stay.

      - alert: MeshlbPinConflict
        expr: increase(meshlb_pins_total{outcome="conflict"}[15m]) > 0
        labels: { severity: ticket }
        annotations:
          summary: "Two nodes confirmed different backends for one session"
          description: >-
            This needs a double fault, such as a member dying during a partition. One of the pins
            has won; `meshlb heals` lists the sessions that moved.

      - alert: MeshlbTableBehind
        expr: meshlb_sync_age_seconds > 60
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} has not compared its stick table with {{ $labels.peer }}'s for a minute"
          description: >-
            Check that TCP connections to the cluster port work in both directions. Run `meshlb
            members` on both nodes to see what each knows about the other.

  - name: meshlb-node
    rules:
      - alert: MeshlbValuesFull
        expr: meshlb_values_bytes / meshlb_values_room_bytes > 0.85
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "Stored values on {{ $labels.instance }} use {{ $value | humanizePercentage }} of their size limit"
          description: >-
            At the limit, writes that need more space fail with `OOM`, so no new user can log in.
            Raise `redis.max_total` and run `meshlb push --upgrade`, or let sessions expire sooner.

      - alert: MeshlbNoCertificate
        expr: meshlb_acme_failures > 2 or time() - meshlb_acme_next_order_timestamp_seconds > 3600
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "Cannot obtain an ACME certificate for {{ $labels.name }}"
          description: >-
            `meshlb status` shows the reason and what to do. Other names are not affected, and an
            existing certificate is served until it expires. The cluster retries automatically, and
            soon after a `meshlb reload`.

      - alert: MeshlbStarved
        expr: meshlb_loop_lag_seconds > 0.5
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} is short of CPU time"
          description: >-
            Its event loop lags by more than 0.5 s, which delays every request. Look for other busy
            processes and for a CPU limit on its container, and set `workers` to the number of
            cores.

      - alert: MeshlbWorkersEnd
        expr: increase(meshlb_worker_restarts_total[15m]) > 2
        labels: { severity: ticket }
        annotations:
          summary: "Workers of {{ $labels.instance }} keep exiting"
          description: >-
            Each exit drops that worker's connections. The node's log says how they exited; if the
            kernel killed them, the memory limit is too low.

  # `MeshlbFinding` reports these faults too; README.md shows how to be paged only once.
  - name: meshlb-named-findings
    rules:
      - alert: MeshlbPoolWithoutBackend
        expr: meshlb_pool_backends_serving == 0
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} has no backend for pool {{ $labels.pool }}"
          description: >-
            HTTP clients of the pool get 503, unless their route splits and another pool takes them.
            TCP clients are disconnected. `meshlb pools` shows each backend's last probe result, and
            who put it into maintenance; `meshlb ready BACKEND` ends maintenance.

      - alert: MeshlbErrors
        expr: |
          sum by (listener, pool) (rate(meshlb_http_requests_total{status="5xx"}[5m]))
            / sum by (listener, pool) (rate(meshlb_http_requests_total[5m])) > 0.05
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the responses of pool {{ $labels.pool }} are 5xx"
          description: >-
            Group the metric by `backend`. If one backend causes the errors, `meshlb drain` it. The
            node logs the reason for each 502, 503 and 504 that it generates; all others come from
            the application.

      - alert: MeshlbBackendDown
        expr: |
          min by (pool, backend) (meshlb_backend_state{state="down"}) == 1
            unless on (pool, backend) meshlb_backend_standby
        for: 2m
        labels: { severity: ticket }
        annotations:
          summary: "Backend {{ $labels.backend }} of pool {{ $labels.pool }} is down for all nodes"
          description: >-
            Its sessions move to other backends when they are next used. `meshlb pools` shows the
            probe results.

      - alert: MeshlbMinority
        expr: meshlb_quorate == 0
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} cannot reach a majority of its cluster"
          description: >-
            It still serves clients, but may pin a new session to a different backend than the
            majority does. In strict mode it refuses new sessions. `meshlb status` says why, and
            what to do.

      - alert: MeshlbAddressNowhere
        expr: max by (job, address) (meshlb_floating_address) == 0
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "No node holds the floating address {{ $labels.address }}"
          description: >-
            Clients cannot connect to this address, unless it is a machine's permanent address,
            which does not fail over. Run `meshlb status` on each node to see why it cannot take
            the address.

      - alert: MeshlbAddressDoubled
        expr: meshlb_floating_address_doubled == 1
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "Both {{ $labels.instance }} and another machine use {{ $labels.address }}"
          description: >-
            Some clients reach the other machine. `meshlb status` shows its MAC address; keepalived
            may still be running there. Remove the address from that machine, or from the cluster.

      - alert: MeshlbMemberDead
        expr: max by (job) (meshlb_members{state="dead"}) > 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $value }} members of the cluster are dead"
          description: >-
            Dead members are still included when the majority is calculated. If one will not return,
            remove it with `meshlb forget MEMBER`.

      - alert: MeshlbStoreNotWritten
        expr: meshlb_store_written == 0
        for: 2m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} cannot write its stick table to the disk"
          description: >-
            The disk is full or failing, so new pins are only in memory. Free some space, and the
            node resumes writing automatically. Do not restart it before then.

      - alert: MeshlbValuesRefused
        expr: sum by (instance, reason) (rate(meshlb_values_refused_total{reason=~"NOREPLICAS|MISCONF"}[5m])) > 0
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} refuses Redis clients: {{ $labels.reason }}"
          description: >-
            `NOREPLICAS`: too few voters respond. `meshlb status` names the missing ones; restart
            them. `MISCONF`: the disk is full or failing. Free some space, and the node resumes
            writing.

      - alert: MeshlbConfigurationDiffers
        expr: meshlb_config_pushed_in_force == 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} does not use the configuration that was pushed last"
          description: >-
            `meshlb status` says why. Run `meshlb push` to give all nodes the same file again.

      - alert: MeshlbCertificateExpires
        expr: meshlb_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 1h
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.path }} on {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: >-
            Put a new certificate in place, and run `meshlb push`. For one in `[cluster]`,
            `[admin]` or a node's own file, replace it and run `meshlb reload` at each node.
