# Prometheus alert rules for one region. They expect the scrape job to be called "warren".
groups:
  - name: warren-hosts
    rules:
      - alert: WarrenAgentDown
        expr: up{job="warren"} == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "The agent at {{ $labels.instance }} does not respond."
          description: "Run `systemctl status warren` on that host."
      # Covers every problem of `warren status`, and connections that keep failing. Denied ones have their own alert.
      # Without the matchers, it covers all warnings too.
      - alert: WarrenFinding
        expr: warren_findings{severity="problem"} or warren_findings{code=~"connections-.*", code!="connections-denied"}
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "The agent at {{ $labels.instance }} reports {{ $labels.code }}."
          description: "Run `warren status` on that host."
      - alert: WarrenEngineDown
        expr: warren_engine_up == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The engine at {{ $labels.instance }} does not respond."
          description: "See `journalctl -u warren -u warren-engine` on that host."
      - alert: WarrenHostDead
        expr: max(warren_hosts{liveness="dead"}) > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "A host of the region has stopped sending heartbeats."
          description: "Find it with `warren hosts`. Start its agent, or run `warren hosts rm`."
      # Both ends report a bad line, and all hosts report a sick one, so they share one alert.
      - alert: WarrenLineBad
        expr: sum(warren_lines{state="bad"}) > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "A line between hosts loses packets or keeps failing."
          description: "Run `warren status --all`, which says whose line it is."
      - alert: WarrenJournalUnsaved
        expr: warren_journal_unsaved_changes > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "The agent at {{ $labels.instance }} cannot write its journal."
          description: "Free up space in state_dir, or make it writable."
      - alert: WarrenCertificateExpires
        expr: warren_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires within 14 days."
          description: "Check with `warren hosts` that a host marked under ISSUER is alive."
      - alert: WarrenAttachesFail
        expr: rate(warren_attach_failures_total[5m]) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Containers cannot join networks at {{ $labels.instance }}."
          description: "Run `warren status` on that host."
      - alert: WarrenDrift
        expr: sum by (instance) (rate(warren_drift_total[5m])) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Another program is changing warren's kernel objects at {{ $labels.instance }}."
          description: "See `journalctl -u warren` on that host for the affected objects."
  - name: warren-apps
    rules:
      # A rule refuses a connection too, but that has its own alert.
      - alert: WarrenConnectionsRefused
        expr: >-
          sum by (network, from_app, app, type) (rate(warren_edge_connections_refused_total[2m])) > 0
          unless on (network, app, type) rate(warren_rules_denied_total{mode="enforce"}[2m]) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.network }}/{{ $labels.app }} refuses connections from {{ $labels.from_app }}."
          description: "Find the port with `warren map {{ $labels.network }}`, and check that the app listens on it."
      # Several hosts report each of these warnings, so they share one alert.
      - alert: WarrenAppFinding
        expr: count by (code) (warren_findings{code=~"name-missing|network-blocked|subnet-full"})
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "The region reports {{ $labels.code }}."
          description: "Run `warren status --all`."
      - alert: WarrenTrafficDenied
        expr: sum by (network, app, type) (increase(warren_rules_denied_total{mode="enforce"}[10m])) > 0
        labels: { severity: warning }
        annotations:
          summary: "The rules of {{ $labels.network }} deny traffic to {{ $labels.app }}."
          description: "See which with `warren rules suggest --network {{ $labels.network }}`."
      - alert: WarrenRequestsFail
        expr: >-
          sum by (network, app, type) (rate(warren_app_requests_total{status=~"5xx|none"}[5m]))
          / sum by (network, app, type) (rate(warren_app_requests_total[5m])) > 0.05
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.network }}/{{ $labels.app }} fails {{ $value | humanizePercentage }} of its requests."
          description: "See which ones with `warren requests {{ $labels.network }}/{{ $labels.app }}`."
      - alert: WarrenRequestsSlow
        expr: >-
          histogram_quantile(0.99,
          sum by (network, app, type, le) (rate(warren_app_request_duration_seconds_bucket[5m]))) > 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.network }}/{{ $labels.app }} takes {{ $value | humanizeDuration }} for its slowest requests."
          description: "See which ones with `warren requests {{ $labels.network }}/{{ $labels.app }}`, or add containers."
      - alert: WarrenTrafficApproximate
        expr: sum by (network, app, type) (warren_app_members_approximate{reason="missed"}) > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "The traffic numbers of {{ $labels.network }}/{{ $labels.app }} may be too low."
          description: "Find the edge with `warren map {{ $labels.network }}`."
