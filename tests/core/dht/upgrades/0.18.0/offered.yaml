announcement:
  address: text
  event: text
  http_address: text
  node_id: text
  pid: number
  port: number
  redis_port: 'null'
  unix_socket: text
answers:
  cas greeting hello hi --json:
    exit code: 0
    fields: {bytes: number, key: text, version: number, version_text: text}
  delete greeting --json: {exit code: 0, fields: {existed: {greeting: boolean}}}
  get greeting --json:
    exit code: 0
    fields:
      created_at: number
      expires_at: 'null'
      found: boolean
      key: text
      updated_at: number
      value: text
      version: number
      version_text: text
  get missing --json: {exit code: 3, fields: {found: boolean, key: text}}
  incr visits --json:
    exit code: 0
    fields: {key: text, value: number, value_text: text}
  locate greeting --json:
    exit code: 0
    fields:
      key: text
      replicas: [{ballot: text, bytes: number, expires_at: 'null', node_id: text, state: text, value_bytes: number, version: number,
          version_text: text}]
      token: number
      token_text: text
  lock nightly --json -- true:
    exit code: 0
    fields:
      exit_code: number
      lost: boolean
      name: text
      token: number
      token_text: text
  lock status nightly --json:
    exit code: 0
    fields:
      held: boolean
      holder: text
      lease_seconds: number
      name: text
      token: number
      token_text: text
      version: number
      version_text: text
  plan --json:
    exit code: 0
    fields:
      arcs: number
      moves:
        (new node): {arcs: number, bytes: number, keys: number, share: number}
      note: text
      shares:
        (new node): {after: number, before: number, ideal: number}
        NODE: {after: number, before: number, ideal: number}
  put greeting hello --json:
    exit code: 0
    fields: {bytes: number, key: text, version: number, version_text: text}
  queue --json: {exit code: 0, fields: {name: text}}
  queue jobs --add - --json: {exit code: 0, fields: {jobs: number}}
  queue jobs --json:
    exit code: 0
    fields:
      blocked: number
      dead: number
      delayed: number
      done: number
      idle_workers: number
      limits: {per_second: 'null', running: 'null'}
      oldest_seconds: number
      running: []
      schedules: []
      unchecked: number
      waiting: number
  queue jobs --repair --json: {exit code: 0, fields: {pieces: number, workers: number}}
  queue jobs --retry-dead --json: {exit code: 0, fields: {jobs: number}}
  repair --json:
    exit code: 0
    fields:
      bytes_received: number
      bytes_sent: number
      complete: boolean
      differences: number
      differing_ranges: number
      keys_received: number
      keys_sent: number
      nodes: [{bytes_received: number, bytes_sent: number, differences: number, differing_ranges: number, done: number,
          error: 'null', failed: {}, keys_received: number, keys_sent: number, node_id: text, peers: number, progress: 'null',
          ranges: number, rebuilding: {}, running: boolean, young: number}]
      ranges: number
      seconds: number
      young: number
  ring --json:
    exit code: 0
    fields:
      cluster: text
      epoch: number
      factor: number
      hash_algorithm: text
      nodes: [{address: text, node_id: text, primary_share: number, rack: text, reachable: boolean, replica_share: number,
          state: text, virtual_nodes: number, weight: number, zone: text}]
      replicas: number
  scan greeting --json:
    exit code: 0
    fields:
      bytes: number
      expires_at: 'null'
      key: text
      version: number
      version_text: text
  search --json:
    exit code: 0
    fields: {collection: text, dims: number, metric: text, model: text}
  'search notes: --dims 3 --json':
    exit code: 0
    fields: {collection: text, dims: number, metric: text, model: text}
  status --json:
    exit code: 0
    fields:
      cluster: text
      epoch: number
      failures_tolerated: number
      host_failures_tolerated: number
      missing: []
      nodes: [{address: text, audit_trouble: text, boot: number, bytes: number, change: {arcs: number, arcs_done: number,
            bytes: number, dropped: number, keys: number, left_s: number, note: text, ready: boolean, steps: number}, data_folder: text,
          epoch: number, error: 'null', faster: {}, generation: number, hints: {}, hints_lost: {}, keys: number, keys_exact: boolean,
          missing_peers: [], node_id: text, peers: {NODE: {connected: boolean, error: text, status: text}}, reachable: boolean,
          ready: boolean, reclaim: {failure: text, floor_age_s: 'null', oldest_tombstone_s: number, overdue_s: {chunks: number,
              collect: number, expiry: number, files: number, locks: number, parts: number, queue_chunks: number, queues: number,
              rounds: number}, reclaimed: number, retired: number, slowing_writers: boolean, stopped_by: [], tombstones: number},
          repair: {checked: boolean, damaged: [], last_round_s: number, not_compared: [], pending_keys: number, progress: 'null',
            rebuild: 'null', unknown_ranges: number}, sealed: {}, security: {authority_until: number, certificate_until: number,
            exposed: boolean, plaintext_connections: number, tls: text}, serves: boolean, storage: text, violations: {},
          waiting_for: text}]
      ready: boolean
      unchecked: []
  top --once --json:
    exit code: 0
    fields:
      can_spread: boolean
      factor: number
      failed_s: number
      failures_tolerated: number
      host_failures_tolerated: 'null'
      lag_s: number
      missing: []
      nodes: [{address: text, bytes: number, change: {arcs: number, arcs_done: number, bytes: number, dropped: number, keys: number,
            left_s: number, note: text, ready: boolean, steps: number}, cpu: number, disk_bytes: number, disk_free_bytes: number,
          error: text, hints: number, hints_for: {}, keys: number, keys_exact: boolean, lag_s: number, last_round_s: number,
          node_id: text, operations_s: number, p99_ms: number, reclaim: {failure: text, floor_age_s: 'null', oldest_tombstone_s: number,
            overdue_s: {chunks: number, collect: number, expiry: number, files: number, locks: number, parts: number, queue_chunks: number,
              queues: number, rounds: number}, reclaimed: number, retired: number, slowing_writers: boolean, stopped_by: [],
            tombstones: number}, rss_bytes: number, state: text, stopped: boolean, version: text}]
      read_keys_s: number
      read_p50_ms: number
      read_p99_ms: number
      reads_s: number
      replicas: number
      unanswered: []
      violating: []
      whole: boolean
      without_quorum: number
      write_keys_s: number
      write_p50_ms: number
      write_p99_ms: number
      writes_s: number
  topology --json:
    exit code: 0
    fields:
      cluster: text
      digest: text
      epoch: number
      factor: number
      generation: number
      history: [{decided_ms: number, digest: text, epoch: number, generation: number, note: text, voters: [text]}]
      in_transition: boolean
      lost: []
      members: [{address: text, node_id: text, state: text, status: text, voter: boolean}]
      voters: [text]
  trace get greeting --json:
    exit code: 0
    fields:
      silent: {}
      spans: [{error: text, keys: number, name: text, node_id: text, parent_id: text, span_id: text, sync_us: number, took_us: number}]
      trace_id: text
  wait-healthy --json:
    exit code: 0
    fields: {healthy: boolean, too_few: [], unchecked: []}
commands:
  agi-dht: (*, version=False, completion=None, identity=None, connect=None, timeout=None)
  agi-dht access: ()
  agi-dht access remove: (role, *, connect='localhost:7000', identity=None, json=False)
  agi-dht access revoke: (user, *, connect='localhost:7000', identity=None, json=False)
  agi-dht access set: (role, *, read=(), write=(), lock=(), connect='localhost:7000', identity=None, json=False)
  agi-dht access show: (*, connect='localhost:7000', identity=None, json=False)
  agi-dht audit: ()
  agi-dht audit verify: (*files, certs=None, json=False)
  agi-dht bench: (*, connect=None, identity=None, nodes=3, storage='rocksdb', set=(), workload='a,b,c,batch', callers='1,32,256',
    keys=10000, value_bytes=100, batch=1000, seconds=3.0, rounds=1, unix=False, json=False)
  agi-dht cancel: (*, wait=60.0, timeout=60.0, connect='localhost:7000', identity=None, json=False)
  agi-dht cas: (key, expected=None, value=None, *, absent=False, file=None, ttl=None, keep_ttl=False, connect='localhost:7000',
    identity=None, timeout=None, json=False)
  agi-dht certs: ()
  agi-dht certs copy: (*hosts, rsh='ssh', home=None, replace=False, json=False)
  agi-dht certs node: (node_id, *, host=(), days=365, certs='certs', cluster='dht', overwrite=False, json=False)
  agi-dht certs password: (name, *, role, days=365, after=None, certs='certs', cluster='dht', json=False)
  agi-dht certs rotate: (*, drop_old=False, certs=None, cluster='dht', json=False)
  agi-dht certs show: (*files, certs=None, json=False)
  agi-dht certs user: (name, *, role, days=365, after=None, certs=None, cluster='dht', overwrite=False, print=False, json=False)
  agi-dht compact: (*, connect='localhost:7000', identity=None, timeout=None, json=False)
  agi-dht config: ()
  agi-dht config check: (*, config=None, json=False)
  agi-dht config show: (*, config=None, given=False, json=False)
  agi-dht console: (*, port=0, connect='localhost:7000', identity=None, timeout=None)
  agi-dht delete: (*keys, prefix=None, large=False, if_version=None, fence=None, connect='localhost:7000', identity=None,
    timeout=None, consistency=None, json=False)
  agi-dht demo: (*, json=False)
  agi-dht docs: (page=None, *, json=False)
  agi-dht du: (prefix=None, *, limit=20, connect='localhost:7000', identity=None, timeout=None, json=False)
  agi-dht dump: (prefix=None, *, to='-', overwrite=False, live=False, drop_ttls=False, connect='localhost:7000', identity=None,
    timeout=None, consistency=None, json=False)
  agi-dht get: (key, *, out=None, fence=None, connect='localhost:7000', identity=None, timeout=None, consistency=None, json=False)
  agi-dht incr: (key, delta=None, *, ttl=None, connect='localhost:7000', identity=None, timeout=None, json=False)
  agi-dht key-file: (file, *, rotate=False, drop_old=False, json=False)
  agi-dht launch: (*program, per_host=1, hosts=None, max_hosts=None, rsh='ssh -o BatchMode=yes', network=None, port=0, path=None,
    name=None, logs=None, certs=None, open=False, set=(), wait=120.0, signal_group=False, identity=None, json=False)
  agi-dht leave: (node, *, host=False, force=False, dry_run=False, wait=None, timeout=None, connect='localhost:7000', identity=None,
    json=False)
  agi-dht load: (source, *, prefix='', glob=None, key_field='key', value_field='value', encoding=None, header_line=None,
    later_headers=None, quotes=None, allow_repeats=False, atomic=False, connect='localhost:7000', identity=None, timeout=None,
    consistency=None, json=False)
  agi-dht locate: (key, *, connect='localhost:7000', identity=None, timeout=None, json=False)
  agi-dht lock: (name, *command, ttl=10, timeout=None, grace=None, connect='localhost:7000', identity=None, json=False)
  agi-dht lock list: (prefix=None, *, connect='localhost:7000', identity=None, timeout=None, json=False)
  agi-dht lock status: (name, *, connect='localhost:7000', identity=None, timeout=None, json=False)
  agi-dht plan: (*, weight=1.0, rack='', zone='', connect='localhost:7000', identity=None, json=False)
  agi-dht put: (key, value=None, *, file=None, ttl=None, keep_ttl=False, if_version=None, if_absent=False, fence=None, connect='localhost:7000',
    identity=None, timeout=None, consistency=None, json=False)
  agi-dht queue: (name=None, *, add=None, encoding=None, wait=False, jobs=False, state=None, job=None, cancel=(), resolve=(),
    result=None, retry=(), pause=False, resume=False, dead=False, retry_dead=False, drop_dead=False, repair=False, delete=False,
    connect='localhost:7000', identity=None, timeout=None, json=False)
  agi-dht record: (key, *, connect='localhost:7000', identity=None, timeout=None, consistency=None, json=False)
  agi-dht remove: (node, *more, host=False, force=False, lose_data=False, dry_run=False, wait=None, timeout=None, connect='localhost:7000',
    identity=None, json=False)
  agi-dht repair: (*, node=None, range=None, lose_data=False, connect='localhost:7000', identity=None, timeout=None, json=False)
  agi-dht replace: (node, *, host=False, wait=0.0, timeout=0.0, dry_run=False, connect='localhost:7000', identity=None,
    json=False)
  agi-dht restore: (backup, *, into=None, snapshot=None, key_file=(), connect='localhost:7000', identity=None, timeout=None,
    json=False)
  agi-dht restore-folder: (folder, *, json=False)
  agi-dht ring: (*, connect='localhost:7000', identity=None, timeout=None, json=False)
  agi-dht scan: (prefix=None, *, limit=None, start=None, end=None, reverse=False, keys_only=False, null=False, values=False,
    connect='localhost:7000', identity=None, timeout=None, consistency=None, json=False)
  agi-dht search: (collection=None, *, text=None, keyword_weight=None, like=None, vector=None, limit=10, list=False, after=None,
    count=False, delete=False, update=None, fields=None, remove=(), index=False, text_field=None, replace=False, drop=False,
    where=None, under='', dims=None, metric='cosine', model='', language='', connect='localhost:7000', identity=None, timeout=None,
    json=False)
  agi-dht serve: (*, config=None, port=None, peers=None, host=None, advertise=None, node_id=None, per_host=None, index=None,
    certs=None, insecure=False, storage=None, path=None, redis_socket=None, set=(), replace=None, leave=False, leave_timeout=None,
    stop_with_stdin=False)
  agi-dht snapshot: (*, to=None, keep=None, max_pause=None, list=False, delete=None, copy=None, connect='localhost:7000',
    identity=None, timeout=None, json=False)
  agi-dht spread: (*, dry_run=False, wait=None, timeout=None, connect='localhost:7000', identity=None, json=False)
  agi-dht status: (*, connect='localhost:7000', identity=None, timeout=None, json=False)
  agi-dht top: (*, once=False, interval=2.0, sort='node', connect='localhost:7000', identity=None, timeout=None, json=False)
  agi-dht topology: (*, connect='localhost:7000', identity=None, timeout=None, json=False)
  agi-dht topology recover: (*, lost, confirm=None, wait=None, timeout=None, connect='localhost:7000', identity=None, json=False)
  agi-dht touch: (key, *, ttl, connect='localhost:7000', identity=None, timeout=None, json=False)
  agi-dht trace: (what, key, value=None, *, connect='localhost:7000', identity=None, timeout=None, consistency=None, json=False)
  agi-dht verify-backup: (backup, *, snapshot=None, key_file=(), json=False)
  agi-dht wait-healthy: (*, wait=None, timeout=None, connect='localhost:7000', identity=None, json=False)
  agi-dht watch: (prefix=None, *, new=False, limit=None, connect='localhost:7000', identity=None, timeout=None, json=False)
  agi-dht weight: (node, weight, *, dry_run=False, wait=None, timeout=None, connect='localhost:7000', identity=None, json=False)
  python -m agi.core.dht.server: (*, config=None, port=None, peers=None, host=None, advertise=None, node_id=None, per_host=None,
    index=None, certs=None, insecure=False, storage=None, path=None, redis_socket=None, set=(), replace=None, leave=False,
    leave_timeout=None, stop_with_stdin=False)
environment: [AGI_DHT_CONNECT, AGI_DHT_DAEMONIZED, AGI_DHT_HOME, AGI_DHT_IDENTITY, AGI_DHT_IDENTITY_OUTSIDE, AGI_DHT_INSECURE,
  AGI_DHT_IN_IMAGE, AGI_DHT_JOB, AGI_DHT_LAUNCH_TIMEOUT, AGI_DHT_LOCK_NAME, AGI_DHT_LOCK_TOKEN, AGI_DHT_NODES_ON_HOST, AGI_DHT_OPEN_NODES,
  AGI_DHT_ROCKSDB_LIBRARY, AGI_DHT_TIMEOUT, AGI_DHT_TRANSPORT, DHT_AUDIT_KEEP_MB, DHT_AUDIT_LEVEL, DHT_AUDIT_PATH, DHT_CLUSTER_BOOTSTRAP_NODES,
  DHT_CLUSTER_EXPECTED_NODES, DHT_CLUSTER_FORCE_START_WITHOUT, DHT_CLUSTER_NAME, DHT_CLUSTER_REPLACES, DHT_CLUSTER_STAY_OUT,
  DHT_EXPIRY_FINISHED_QUEUE_MS, DHT_EXPIRY_PARTS_INTERVAL_MS, DHT_EXPIRY_SWEEP_INTERVAL_MS, DHT_EXPIRY_SWEEP_STEP, DHT_HEALTH_AWARENESS_MAX,
  DHT_HEALTH_FAILURE_THRESHOLD, DHT_HEALTH_GOSSIP_INTERVAL_MS, DHT_HEALTH_GOSSIP_NODES, DHT_HEALTH_HEARTBEAT_INTERVAL_MS,
  DHT_HEALTH_INDIRECT_PROBES, DHT_HEALTH_PRESET, DHT_HEALTH_PROBE_TIMEOUT_MS, DHT_HEALTH_RECOVERY_TIMEOUT_MS, DHT_HEALTH_RETRANSMIT_MULT,
  DHT_HEALTH_SUSPICION_MAX_MULT, DHT_HEALTH_SUSPICION_MULT, DHT_HEALTH_SYNC_INTERVAL_MS, DHT_HINTS_AGE_MAX_S, DHT_HINTS_BYTES_MAX_MB,
  DHT_HINTS_REPLAY_BYTES_PER_S, DHT_MIGRATION_BYTES_PER_S, DHT_MIGRATION_EVICTION_TIMEOUT_MS, DHT_MIGRATION_JOIN_TIMEOUT_MS,
  DHT_NETWORK_CONNECTION_POOL_SIZE, DHT_NETWORK_DRAIN_TIMEOUT_MS, DHT_NETWORK_HOST, DHT_NETWORK_PORT, DHT_NETWORK_RETRY_COUNT,
  DHT_NETWORK_REUSE_PORT, DHT_NETWORK_TIMEOUT_MS, DHT_NETWORK_TRANSPORT, DHT_NETWORK_UCX_BYTES_MIN, DHT_NETWORK_UNIX_SOCKET,
  DHT_NODE_ADVERTISE, DHT_NODE_ID, DHT_NODE_NUMA, DHT_NODE_PER_HOST, DHT_NODE_RACK, DHT_NODE_WEIGHT, DHT_NODE_ZONE, DHT_OBSERVABILITY_EXPORT_SPANS,
  DHT_OBSERVABILITY_LOG_FILE_MB, DHT_OBSERVABILITY_LOG_FORMAT, DHT_OBSERVABILITY_LOG_LEVEL, DHT_OBSERVABILITY_SLOW_REQUEST_MS,
  DHT_PEERS, DHT_PORT, DHT_RECLAIM_INTERVAL_MS, DHT_RECLAIM_LAG_MS, DHT_RECLAIM_TRUST_UNKNOWN_LOCKS, DHT_REDIS_ALLOW_USERS,
  DHT_REDIS_FLUSH, DHT_REDIS_PORT, DHT_REDIS_UNIX_SOCKET, DHT_REPAIR_BUILD_KEYS_PER_S, DHT_REPAIR_BYTES_PER_S, DHT_REPAIR_INTERVAL_MS,
  DHT_REPAIR_SCRUB_BYTES_PER_S, DHT_REPLICATION_FACTOR, DHT_REPLICATION_READ_CONSISTENCY, DHT_REPLICATION_WRITE_CONSISTENCY,
  DHT_REQUESTS_DEDUP_ENTRIES, DHT_REQUESTS_HEDGE_BUDGET, DHT_REQUESTS_HEDGE_PERCENTILE, DHT_REQUESTS_PENDING_BYTES_MAX_MB,
  DHT_REQUESTS_QUEUE_MS, DHT_RING_HASH_ALGORITHM, DHT_RING_VIRTUAL_NODES, DHT_SEARCH_MEMORY_MAX_MB, DHT_SECURITY_ADMIT_OWNER,
  DHT_SECURITY_CERTS, DHT_SECURITY_MODE, DHT_SECURITY_NAMES, DHT_SHARED_PREFIXES, DHT_SHARED_READERS, DHT_SHARED_SIZE_MB,
  DHT_STORAGE_BACKEND, DHT_STORAGE_CACHE_SIZE_MB, DHT_STORAGE_KEY_FILE, DHT_STORAGE_LOCK_WAIT_MS, DHT_STORAGE_MEMORY_MAX_MB,
  DHT_STORAGE_PATH, DHT_STORAGE_REDIS_URL, DHT_STORAGE_SNAPSHOTS_EXPECTED, DHT_STORAGE_WAL_SYNC, DHT_STORAGE_WAL_SYNC_INTERVAL_MS,
  DHT_VERSIONS_MAX_CLOCK_SKEW_MS, _AGI_DHT_COMPLETE]
errors:
  AccessDenied: {code: 100, exit code: 32, retryable: false}
  AlreadyExists: {code: 48, exit code: 1, retryable: false}
  BatchError: {code: 90, exit code: 26, retryable: false}
  BootstrapConflict: {code: 54, exit code: 17, retryable: false}
  ChangeRefused: {code: 55, exit code: 17, retryable: false}
  ClientClosed: {code: 80, exit code: 25, retryable: false}
  ClockSkew: {code: 41, exit code: 16, retryable: true}
  ClonedNode: {code: 53, exit code: 17, retryable: false}
  ClusterError: {code: 50, exit code: 17, retryable: false}
  ConfigError: {code: 20, exit code: 11, retryable: false}
  ConnectFailed: {code: 71, exit code: 23, retryable: true}
  DHTError: {code: 1, exit code: 1, retryable: false}
  FenceRejected: {code: 44, exit code: 28, retryable: false}
  FolderMismatch: {code: 64, exit code: 21, retryable: false}
  FolderUnusable: {code: 65, exit code: 22, retryable: false}
  FrameTooLarge: {code: 74, exit code: 23, retryable: false}
  HelloRefused: {code: 51, exit code: 17, retryable: false}
  IdentityRefused: {code: 57, exit code: 17, retryable: false}
  InvalidAddress: {code: 15, exit code: 10, retryable: false}
  InvalidConsistency: {code: 14, exit code: 10, retryable: false}
  InvalidKey: {code: 11, exit code: 10, retryable: false}
  InvalidRequest: {code: 10, exit code: 10, retryable: false}
  InvalidTTL: {code: 13, exit code: 10, retryable: false}
  InvalidValue: {code: 12, exit code: 10, retryable: false}
  JobCancelled: {code: 102, exit code: 1, retryable: false}
  JobChanged: {code: 103, exit code: 1, retryable: false}
  JobFailed: {code: 101, exit code: 1, retryable: false}
  JobLost: {code: 49, exit code: 1, retryable: false}
  KeyFileUnusable: {code: 66, exit code: 31, retryable: false}
  LinkClosed: {code: 72, exit code: 23, retryable: true}
  LockHeld: {code: 46, exit code: 30, retryable: true}
  LockLost: {code: 45, exit code: 29, retryable: false}
  MakingRoom: {code: 34, exit code: 12, retryable: true}
  NotACounter: {code: 16, exit code: 10, retryable: false}
  NotFound: {code: 47, exit code: 1, retryable: false}
  NotReady: {code: 31, exit code: 13, retryable: true}
  OlderNode: {code: 36, exit code: 13, retryable: false}
  OutcomeUnknown: {code: 40, exit code: 15, retryable: false}
  Overloaded: {code: 32, exit code: 14, retryable: true}
  ProtocolMismatch: {code: 73, exit code: 24, retryable: false}
  ReadOnly: {code: 18, exit code: 10, retryable: false}
  Removed: {code: 56, exit code: 17, retryable: false}
  StaleEpoch: {code: 42, exit code: 12, retryable: true}
  StorageClosed: {code: 63, exit code: 18, retryable: false}
  StorageCorrupt: {code: 62, exit code: 20, retryable: false}
  StorageError: {code: 60, exit code: 18, retryable: false}
  StorageFull: {code: 61, exit code: 19, retryable: true}
  TimedOut: {code: 35, exit code: 12, retryable: true}
  TransportError: {code: 70, exit code: 23, retryable: true}
  Truncated: {code: 33, exit code: 12, retryable: true}
  Unavailable: {code: 30, exit code: 12, retryable: true}
  UnknownDisk: {code: 52, exit code: 17, retryable: false}
  VersionConflict: {code: 43, exit code: 27, retryable: false}
  WrongFence: {code: 17, exit code: 10, retryable: false}
grpc:
  enums:
    agi.core.dht.v1.Consistency:
      CONSISTENCY_ALL: 3
      CONSISTENCY_LINEARIZABLE: 4
      CONSISTENCY_ONE: 1
      CONSISTENCY_QUORUM: 2
      CONSISTENCY_UNSPECIFIED: 0
    agi.core.dht.v1.MemberStatus:
      MEMBER_STATUS_ALIVE: 1
      MEMBER_STATUS_DEAD: 3
      MEMBER_STATUS_LEFT: 4
      MEMBER_STATUS_SUSPECT: 2
      MEMBER_STATUS_UNSPECIFIED: 0
  messages:
    agi.core.dht.v1.AcquireLockRequest:
      holder: '2: string'
      lease_ms: '3: uint64'
      lock: '1: string'
      wait_ms: '4: uint64'
    agi.core.dht.v1.AddJobsRequest:
      bodies: '2: repeated bytes'
      delay_ms: '3: uint64'
      idempotency_key: '20: string'
      key: '4: string'
      queue: '1: string'
    agi.core.dht.v1.AddJobsResponse: {}
    agi.core.dht.v1.BatchDeleteRequest:
      client_id: '3: string'
      consistency: '2: agi.core.dht.v1.Consistency'
      idempotency_key: '20: string'
      keys: '1: repeated string'
      sequence: '4: uint64'
    agi.core.dht.v1.BatchDeleteResponse:
      Result: {error: '2: agi.core.dht.v1.ErrorDetail', existed: '1: bool'}
      results: '1: repeated agi.core.dht.v1.BatchDeleteResponse.Result'
    agi.core.dht.v1.BatchGetRequest: {consistency: '2: agi.core.dht.v1.Consistency', keys: '1: repeated string'}
    agi.core.dht.v1.BatchGetResponse:
      Result:
        error: '3: agi.core.dht.v1.ErrorDetail'
        found: '1: bool'
        record: '2: agi.core.dht.v1.Record'
      results: '1: repeated agi.core.dht.v1.BatchGetResponse.Result'
    agi.core.dht.v1.BatchPutRequest:
      Entry: {key: '1: string', value: '2: bytes'}
      client_id: '4: string'
      consistency: '2: agi.core.dht.v1.Consistency'
      entries: '1: repeated agi.core.dht.v1.BatchPutRequest.Entry'
      idempotency_key: '20: string'
      sequence: '5: uint64'
      ttl_ms: '3: uint64'
    agi.core.dht.v1.BatchPutResponse:
      Result: {error: '2: agi.core.dht.v1.ErrorDetail', version: '1: uint64'}
      results: '1: repeated agi.core.dht.v1.BatchPutResponse.Result'
    agi.core.dht.v1.CancelJobRequest: {id: '2: string', key: '3: string', queue: '1: string'}
    agi.core.dht.v1.CancelJobResponse: {cancelled: '2: bool', found: '1: bool'}
    agi.core.dht.v1.CollectionRequest:
      collection: '1: string'
      dims: '2: uint32'
      language: '5: string'
      metric: '3: string'
      model: '4: string'
    agi.core.dht.v1.CollectionResponse:
      dims: '1: uint32'
      language: '4: string'
      metric: '2: string'
      model: '3: string'
    agi.core.dht.v1.CompareAndSetRequest:
      client_id: '5: string'
      expected: '2: optional bytes'
      idempotency_key: '20: string'
      keep_ttl: '14: bool'
      key: '1: string'
      retry: '12: bool'
      sequence: '6: uint64'
      ttl_ms: '4: uint64'
      value: '3: optional bytes'
    agi.core.dht.v1.CompareAndSetResponse: {version: '1: uint64'}
    agi.core.dht.v1.CountItemsRequest:
      collection: '1: string'
      consistency: '4: agi.core.dht.v1.Consistency'
      under: '3: string'
      where: '2: string'
    agi.core.dht.v1.CountItemsResponse: {count: '1: uint64'}
    agi.core.dht.v1.DeleteItemsRequest:
      collection: '1: string'
      idempotency_key: '20: string'
      under: '3: string'
      where: '2: string'
    agi.core.dht.v1.DeleteItemsResponse: {deleted: '1: uint64'}
    agi.core.dht.v1.DeleteRequest:
      client_id: '3: string'
      consistency: '2: agi.core.dht.v1.Consistency'
      fence: '13: agi.core.dht.v1.Fence'
      idempotency_key: '20: string'
      if_version: '10: optional uint64'
      key: '1: string'
      retry: '12: bool'
      sequence: '4: uint64'
    agi.core.dht.v1.DeleteResponse: {existed: '1: bool'}
    agi.core.dht.v1.ErrorDetail:
      answered: '4: uint32'
      code: '1: uint32'
      current_version: '6: uint64'
      message: '2: string'
      needed: '3: uint32'
      retryable: '5: bool'
    agi.core.dht.v1.Fence: {lock: '1: string', token: '2: uint64'}
    agi.core.dht.v1.GetJobRequest:
      id: '2: string'
      omit_result: '4: bool'
      queue: '1: string'
      wait_ms: '3: uint64'
    agi.core.dht.v1.GetJobResponse:
      attempts: '5: uint32'
      error: '7: string'
      found: '1: bool'
      key: '4: string'
      priority: '3: string'
      progress: '6: bytes'
      result: '8: bytes'
      result_encoding: '9: string'
      state: '2: string'
    agi.core.dht.v1.GetRequest:
      consistency: '2: agi.core.dht.v1.Consistency'
      fence: '13: agi.core.dht.v1.Fence'
      key: '1: string'
    agi.core.dht.v1.GetResponse: {found: '1: bool', record: '2: agi.core.dht.v1.Record'}
    agi.core.dht.v1.GetStreamRequest:
      consistency: '2: agi.core.dht.v1.Consistency'
      fence: '13: agi.core.dht.v1.Fence'
      if_version: '10: optional uint64'
      key: '1: string'
      length: '4: optional uint64'
      offset: '3: uint64'
    agi.core.dht.v1.GetStreamResponse:
      data: '4: bytes'
      found: '1: bool'
      record: '2: agi.core.dht.v1.Record'
      size: '3: uint64'
    agi.core.dht.v1.GetTopologyRequest: {}
    agi.core.dht.v1.GetTopologyResponse:
      cluster: '1: string'
      epoch: '2: uint64'
      hash_algorithm: '4: string'
      nodes: '5: repeated agi.core.dht.v1.Node'
      replication_factor: '3: uint32'
    agi.core.dht.v1.IncrementRequest:
      client_id: '4: string'
      delta: '2: sint64'
      idempotency_key: '20: string'
      key: '1: string'
      retry: '12: bool'
      sequence: '5: uint64'
      ttl_ms: '3: uint64'
    agi.core.dht.v1.IncrementResponse: {value: '1: sint64', version: '2: uint64'}
    agi.core.dht.v1.ListItemsRequest:
      after: '5: optional string'
      collection: '1: string'
      consistency: '6: agi.core.dht.v1.Consistency'
      limit: '4: uint32'
      under: '3: string'
      where: '2: string'
    agi.core.dht.v1.ListItemsResponse: {items: '1: repeated agi.core.dht.v1.SearchResponse.Hit', more: '2: bool'}
    agi.core.dht.v1.LocateRequest: {key: '1: string'}
    agi.core.dht.v1.LocateResponse: {epoch: '3: uint64', node_ids: '2: repeated string', token: '1: uint64'}
    agi.core.dht.v1.LockLease: {fence: '1: agi.core.dht.v1.Fence', held_ms: '2: uint64'}
    agi.core.dht.v1.NextJobRequest:
      Failure: {delay_ms: '3: uint64', error: '2: string', id: '1: string'}
      check_drained: '9: bool'
      done: '4: string'
      failed: '5: agi.core.dht.v1.NextJobRequest.Failure'
      lease_ms: '7: uint64'
      number: '3: uint64'
      queue: '1: string'
      tries: '8: uint32'
      wait_ms: '6: uint64'
      worker: '2: string'
    agi.core.dht.v1.NextJobResponse:
      body: '3: bytes'
      drained: '6: bool'
      found: '1: bool'
      id: '2: string'
      key: '4: string'
      tries: '5: uint32'
    agi.core.dht.v1.Node:
      MetadataEntry: {key: '1: string', value: '2: string'}
      address: '2: string'
      http_address: '4: string'
      metadata: '7: repeated agi.core.dht.v1.Node.MetadataEntry'
      node_id: '1: string'
      virtual_nodes: '6: uint32'
      weight: '5: double'
    agi.core.dht.v1.PutItemsRequest:
      Item:
        fields: '4: string'
        key: '1: string'
        text: '5: string'
        value: '3: bytes'
        vector: '2: repeated float'
      client_id: '5: string'
      collection: '1: string'
      consistency: '3: agi.core.dht.v1.Consistency'
      idempotency_key: '20: string'
      items: '2: repeated agi.core.dht.v1.PutItemsRequest.Item'
      sequence: '6: uint64'
      ttl_ms: '4: uint64'
    agi.core.dht.v1.PutRequest:
      client_id: '5: string'
      consistency: '3: agi.core.dht.v1.Consistency'
      fence: '13: agi.core.dht.v1.Fence'
      idempotency_key: '20: string'
      if_absent: '11: bool'
      if_version: '10: optional uint64'
      keep_ttl: '14: bool'
      key: '1: string'
      retry: '12: bool'
      sequence: '6: uint64'
      ttl_ms: '4: uint64'
      value: '2: bytes'
    agi.core.dht.v1.PutResponse: {version: '1: uint64'}
    agi.core.dht.v1.PutStreamRequest:
      data: '2: optional bytes'
      put: '1: agi.core.dht.v1.PutRequest'
      size: '3: optional uint64'
    agi.core.dht.v1.Record:
      created_at_ms: '4: uint64'
      expires_at_ms: '3: uint64'
      updated_at_ms: '5: uint64'
      value: '1: bytes'
      version: '2: uint64'
    agi.core.dht.v1.ReleaseLockRequest: {holder: '2: string', lock: '1: string'}
    agi.core.dht.v1.ReleaseLockResponse: {was_held: '1: bool'}
    agi.core.dht.v1.RenewLockRequest: {holder: '2: string', lock: '1: string'}
    agi.core.dht.v1.ResolveJobRequest:
      id: '2: string'
      key: '3: string'
      queue: '1: string'
      result: '4: bytes'
      result_encoding: '5: string'
    agi.core.dht.v1.ResolveJobResponse: {found: '1: bool', resolved: '2: bool'}
    agi.core.dht.v1.ScanRequest:
      consistency: '6: agi.core.dht.v1.Consistency'
      cursor: '7: bytes'
      end: '3: string'
      keys_only: '5: bool'
      limit: '4: uint32'
      prefix: '1: string'
      reverse: '8: bool'
      start: '2: string'
    agi.core.dht.v1.ScanResponse:
      Entry: {key: '1: string', large: '3: bool', record: '2: agi.core.dht.v1.Record'}
      entries: '1: repeated agi.core.dht.v1.ScanResponse.Entry'
      next_cursor: '2: bytes'
      reverse: '3: bool'
    agi.core.dht.v1.SearchRequest:
      after: '7: agi.core.dht.v1.SearchResponse.Hit'
      collection: '1: string'
      consistency: '6: agi.core.dht.v1.Consistency'
      keyword_weight: '9: optional double'
      limit: '3: uint32'
      text: '8: optional string'
      under: '5: string'
      vector: '2: repeated float'
      where: '4: string'
    agi.core.dht.v1.SearchResponse:
      Hit:
        fields: '3: string'
        key: '1: string'
        large: '5: bool'
        record: '4: agi.core.dht.v1.Record'
        score: '2: double'
        weights: '6: bytes'
      hits: '1: repeated agi.core.dht.v1.SearchResponse.Hit'
    agi.core.dht.v1.StatusRequest: {}
    agi.core.dht.v1.StatusResponse:
      Peer:
        address: '2: string'
        connected: '3: bool'
        node_id: '1: string'
        status: '10: agi.core.dht.v1.MemberStatus'
      cluster: '2: string'
      epoch: '7: uint64'
      failures_tolerated: '9: uint32'
      keys: '20: optional uint64'
      node_id: '1: string'
      peers: '11: repeated agi.core.dht.v1.StatusResponse.Peer'
      program_version: '3: string'
      protocol_version: '4: uint32'
      ready: '5: bool'
      reason: '6: string'
      replication_factor: '8: uint32'
      started_at_ms: '10: uint64'
    agi.core.dht.v1.SubmitJobRequest:
      body: '2: bytes'
      delay_ms: '4: uint64'
      idempotency_key: '20: string'
      if_changed: '7: string'
      key: '5: string'
      priority: '3: string'
      queue: '1: string'
      result_ttl_ms: '6: uint64'
    agi.core.dht.v1.SubmitJobResponse: {id: '1: string'}
    agi.core.dht.v1.TouchRequest:
      client_id: '3: string'
      idempotency_key: '20: string'
      key: '1: string'
      retry: '12: bool'
      sequence: '4: uint64'
      ttl_ms: '2: uint64'
    agi.core.dht.v1.TouchResponse: {found: '1: bool', version: '2: uint64'}
    agi.core.dht.v1.TransactRequest:
      Read: {key: '1: string', version: '2: uint64'}
      Write: {key: '1: string', ttl_ms: '3: uint64', value: '2: optional bytes'}
      fence: '3: agi.core.dht.v1.Fence'
      idempotency_key: '20: string'
      reads: '1: repeated agi.core.dht.v1.TransactRequest.Read'
      writes: '2: repeated agi.core.dht.v1.TransactRequest.Write'
    agi.core.dht.v1.TransactResponse: {}
    agi.core.dht.v1.WatchEvent:
      complete: '5: bool'
      gone: '4: bool'
      key: '1: string'
      left_out: '6: string'
      value: '2: bytes'
      version: '3: uint64'
    agi.core.dht.v1.WatchRequest: {key: '1: string', prefix: '2: string', value_bytes_max: '3: uint32'}
    agi.dht.cognitive.v1.AgentState:
      MetadataEntry: {key: '1: string', value: '2: string'}
      agent_id: '1: string'
      data: '2: google.protobuf.Struct'
      metadata: '3: repeated agi.dht.cognitive.v1.AgentState.MetadataEntry'
      updated_ms: '4: int64'
    agi.dht.cognitive.v1.MemoryRef:
      created_ms: '4: int64'
      key: '2: string'
      memory_type: '1: string'
      scenario_id: '7: string'
      session_id: '5: string'
      success: '9: optional bool'
      tags: '8: repeated string'
      task_type: '6: string'
      uri: '3: string'
    agi.dht.cognitive.v1.PlanGraph:
      MetadataEntry: {key: '1: string', value: '2: string'}
      goal_text: '2: string'
      metadata: '4: repeated agi.dht.cognitive.v1.PlanGraph.MetadataEntry'
      plan_id: '1: string'
      schema_version: '5: int32'
      steps: '3: repeated agi.dht.cognitive.v1.PlanStep'
    agi.dht.cognitive.v1.PlanStep:
      ParamsEntry: {key: '1: string', value: '2: string'}
      description: '5: string'
      index: '2: int32'
      kind: '4: string'
      level: '3: int32'
      params: '10: repeated agi.dht.cognitive.v1.PlanStep.ParamsEntry'
      parent_id: '6: string'
      requires_simulation: '7: bool'
      safety_tags: '8: repeated string'
      step_id: '1: string'
      tool_id: '9: string'
    agi.dht.cognitive.v1.ServiceInfo:
      MetadataEntry: {key: '1: string', value: '2: string'}
      host: '3: string'
      instance: '2: string'
      metadata: '5: repeated agi.dht.cognitive.v1.ServiceInfo.MetadataEntry'
      name: '1: string'
      port: '4: uint32'
    agi.dht.cognitive.v1.Session:
      created_ms: '4: int64'
      data: '3: google.protobuf.Struct'
      incarnation: '10: fixed64'
      indexed: '11: uint32'
      last_proof_hash: '5: string'
      parts: '7: repeated uint32'
      recent: '8: repeated agi.dht.cognitive.v1.Turn'
      session_id: '1: string'
      silenced: '6: bool'
      turns: '9: uint64'
      user_id: '2: string'
    agi.dht.cognitive.v1.SkillAction:
      ParametersEntry: {key: '1: string', value: '2: string'}
      action_type: '2: string'
      description: '3: string'
      parameters: '5: repeated agi.dht.cognitive.v1.SkillAction.ParametersEntry'
      sequence: '1: int32'
      tool_id: '4: string'
    agi.dht.cognitive.v1.SkillDefinition:
      actions: '8: repeated agi.dht.cognitive.v1.SkillAction'
      category: '4: string'
      description: '3: string'
      name: '2: string'
      parameters: '7: repeated agi.dht.cognitive.v1.SkillParameter'
      postconditions: '6: repeated string'
      preconditions: '5: repeated string'
      skill_id: '1: string'
    agi.dht.cognitive.v1.SkillParameter:
      default_value: '5: string'
      description: '3: string'
      name: '1: string'
      param_type: '2: string'
      required: '4: bool'
    agi.dht.cognitive.v1.SkillStats:
      executions: '1: uint64'
      last_used_ms: '4: int64'
      successes: '2: uint64'
      total_duration_ms: '3: uint64'
    agi.dht.cognitive.v1.SkillVersions: {hashes: '1: repeated string'}
    agi.dht.cognitive.v1.Turn:
      MetadataEntry: {key: '1: string', value: '2: string'}
      at_ms: '2: int64'
      metadata: '7: repeated agi.dht.cognitive.v1.Turn.MetadataEntry'
      proof_hash: '6: string'
      reply: '5: string'
      speaker: '3: string'
      text: '4: string'
      turn_id: '1: string'
    agi.dht.cognitive.v1.TurnIds: {hashes: '1: bytes'}
    agi.dht.cognitive.v1.Turns: {turns: '1: repeated agi.dht.cognitive.v1.Turn'}
  services:
    agi.core.dht.v1.DHT:
      AcquireLock: AcquireLockRequest -> LockLease
      AddJobs: AddJobsRequest -> AddJobsResponse
      BatchDelete: BatchDeleteRequest -> BatchDeleteResponse
      BatchGet: BatchGetRequest -> BatchGetResponse
      BatchPut: BatchPutRequest -> BatchPutResponse
      CancelJob: CancelJobRequest -> CancelJobResponse
      Collection: CollectionRequest -> CollectionResponse
      CompareAndSet: CompareAndSetRequest -> CompareAndSetResponse
      CountItems: CountItemsRequest -> CountItemsResponse
      Delete: DeleteRequest -> DeleteResponse
      DeleteItems: DeleteItemsRequest -> DeleteItemsResponse
      Get: GetRequest -> GetResponse
      GetJob: GetJobRequest -> GetJobResponse
      GetStream: GetStreamRequest -> stream GetStreamResponse
      GetTopology: GetTopologyRequest -> GetTopologyResponse
      Increment: IncrementRequest -> IncrementResponse
      ListItems: ListItemsRequest -> ListItemsResponse
      Locate: LocateRequest -> LocateResponse
      NextJob: NextJobRequest -> NextJobResponse
      Put: PutRequest -> PutResponse
      PutItems: PutItemsRequest -> BatchPutResponse
      PutStream: stream PutStreamRequest -> PutResponse
      ReleaseLock: ReleaseLockRequest -> ReleaseLockResponse
      RenewLock: RenewLockRequest -> LockLease
      ResolveJob: ResolveJobRequest -> ResolveJobResponse
      Scan: ScanRequest -> ScanResponse
      Search: SearchRequest -> SearchResponse
      Status: StatusRequest -> StatusResponse
      SubmitJob: SubmitJobRequest -> SubmitJobResponse
      Touch: TouchRequest -> TouchResponse
      Transact: TransactRequest -> TransactResponse
      Watch: WatchRequest -> stream WatchEvent
http:
  /console: {fields: text, status: 200}
  /healthz: {fields: {status: text}, status: 200}
  /metrics: {fields: text, status: 200}
  /readyz:
    fields: {node_id: text, ready: boolean, reason: text, replication: []}
    status: 200
log events: [address_guessed, asks_again, audit_file_deleted, audit_head_not_kept, audit_head_not_written, audit_log_damaged,
  audit_log_ends_early, audit_log_not_locked, audit_log_removed, background_task_failed, boots_not_stored, bootstrap_waiting,
  calls_not_counted, cannot_collect, certificate_loaded, certificate_not_loaded, certificate_not_told, certificates_made,
  change_not_ended, change_state_unknown, change_under_way, change_waiting, chore_failed, clock_skew_refused, collection_not_read,
  collection_ready, collection_stopped_by_clock, collection_too_large, command_failed, damage_found, damage_repaired, damaged_part_skipped,
  data_left_in_clear, data_not_set_aside, directory_was_open, due_times_not_loaded, due_times_not_stored, encryption_waits_for_repair,
  epoch_not_adopted, epoch_not_finished, epoch_not_told, evicted, eviction_suspended, exchange_failed, faiss_failed, faiss_missing,
  filled, folder_has_other_files, forced_start, forgotten_parts_deleted, gossip_undeliverable, hash_tree_not_built, held_request_failed,
  hints_damaged, hints_not_saved, hints_replayed, host_has_another_name, http_connection_ended, http_handshake_failed, http_page_failed,
  index_failed, join_refused, joining, joins_again, key_changed, key_file_not_taken, keys_in_repository, label_ignored,
  large_collection, leave_progress, leave_waits, leaving, links_not_renewed, list_not_watched, look_for_forgotten_parts_failed,
  looks_at_files_again, member_data_missing, member_news_failed, member_status_callback_failed, message_not_passed, messages_not_confirmed,
  move_not_agreed, no_member_there, no_peers, no_personal_ca, no_plaintext_grpc, no_room_to_collect, no_round_of_late, no_shared_memory,
  no_unix_socket, nobody_there, node_restarts, not_evicted, not_left, not_settled, nothing_more_told, notices_interrupted,
  numa_memory_not_bound, open_to_everybody, option_unused, orphans_not_loaded, orphans_not_saved, peer_connected, peer_disconnected,
  peer_lost, peer_task_failed, pieces_not_moved, place_not_told, published_messages_dropped, query_failed, queue_step_failed,
  queue_step_left_to_others, queues_not_reported, queues_not_seen, range_not_scrubbed, read_ahead_failed, reads_records,
  records_given_up, records_restored, recovered, recovery_consented, redis_handshake_failed, redis_port_down, redis_port_ended,
  redis_port_listens, redis_port_not_started, replica_delete, replica_put, replica_read, replica_request_failed, replica_scan,
  replica_search, replica_task_failed, replica_write, replies_not_read, reserve_not_kept, roles_adopted, roles_not_compared,
  roles_not_stored, room_made, room_not_made, round_done, round_failed, round_waited_for_scan, rounds_keep_failing, scan_failed,
  script_ended, script_not_heard, search_failed, slow_request, snapshot_not_deleted, snapshot_taken, space_not_freed, starting,
  starts_again, stays_not_out, stays_out, stopped_while_starting, store_failed, store_goes_on, store_not_cleared, store_stuck,
  subscriber_shut_out, subscriber_too_slow, sweep_failed, table_damaged, tables_not_merged, tables_not_removed, tables_not_rewritten,
  tables_rewritten, takes_connections_in_clear, takes_over, tombstones_not_counted, topology_adopted, topology_refused,
  trees_not_loaded, trees_not_saved, unsynced_end_cut, unsynced_values_lost, unsynced_writes_lost, update, voter_failed,
  waiting_for_address, waiting_for_data_folder, waits_for_room, write_not_answered, writes_resumed, writes_stalled]
metrics:
  dht_access_denied: {labels: [], type: counter}
  dht_build_info: {labels: [cluster, python, version], type: gauge}
  dht_certificate_end_seconds: {labels: [of], type: gauge}
  dht_certificate_refused: {labels: [], type: gauge}
  dht_change_arcs: {labels: [state], type: gauge}
  dht_change_under_way: {labels: [], type: gauge}
  dht_chore_overdue_seconds: {labels: [chore], type: gauge}
  dht_client_errors: {labels: [error], type: counter}
  dht_client_failures: {labels: [operation], type: counter}
  dht_client_keys: {labels: [operation], type: counter}
  dht_client_operation_duration_seconds: {labels: [operation], type: histogram}
  dht_client_operations: {labels: [operation], type: counter}
  dht_clock_offset_seconds: {labels: [], type: gauge}
  dht_damaged_ranges: {labels: [], type: gauge}
  dht_data_bytes: {labels: [direction], type: counter}
  dht_data_frames_sent: {labels: [], type: counter}
  dht_data_writes: {labels: [], type: counter}
  dht_disk_bytes: {labels: [], type: gauge}
  dht_disk_free_bytes: {labels: [], type: gauge}
  dht_dropped_keys: {labels: [], type: counter}
  dht_event_loop_lag_seconds: {labels: [], type: histogram}
  dht_expired_shrunk: {labels: [], type: counter}
  dht_exposed: {labels: [], type: gauge}
  dht_failures_tolerated: {labels: [], type: gauge}
  dht_false_deaths: {labels: [], type: counter}
  dht_frames_received: {labels: [], type: counter}
  dht_gossip_bytes: {labels: [], type: counter}
  dht_gossip_messages: {labels: [], type: counter}
  dht_group_commit_records: {labels: [], type: histogram}
  dht_health_score: {labels: [], type: gauge}
  dht_hedged_reads: {labels: [], type: counter}
  dht_hint_bytes: {labels: [], type: gauge}
  dht_hint_oldest_age_seconds: {labels: [], type: gauge}
  dht_hint_replay_bytes: {labels: [], type: counter}
  dht_hints_dropped: {labels: [reason], type: counter}
  dht_hints_pending: {labels: [], type: gauge}
  dht_hints_replayed: {labels: [], type: counter}
  dht_hints_stored: {labels: [], type: counter}
  dht_invariant_violations: {labels: [], type: counter}
  dht_joining: {labels: [], type: gauge}
  dht_links: {labels: [], type: gauge}
  dht_links_refused: {labels: [], type: counter}
  dht_links_used_ratio: {labels: [], type: gauge}
  dht_lock_waiters: {labels: [], type: gauge}
  dht_log_lines_dropped: {labels: [], type: counter}
  dht_members: {labels: [status], type: gauge}
  dht_migration_bytes: {labels: [], type: counter}
  dht_migration_keys: {labels: [], type: counter}
  dht_node_info: {labels: [node_id, protocol, storage], type: gauge}
  dht_operation_failures: {labels: [operation], type: counter}
  dht_orphaned_parts_deleted: {labels: [], type: counter}
  dht_overloaded: {labels: [], type: counter}
  dht_peers: {labels: [state], type: gauge}
  dht_peers_not_compared: {labels: [], type: gauge}
  dht_pending_bytes: {labels: [], type: gauge}
  dht_plaintext_connections: {labels: [], type: gauge}
  dht_probes: {labels: [], type: counter}
  dht_probes_failed: {labels: [], type: counter}
  dht_promises: {labels: [], type: gauge}
  dht_queue_blocked: {labels: [queue], type: gauge}
  dht_queue_dead: {labels: [queue], type: gauge}
  dht_queue_delayed: {labels: [queue], type: gauge}
  dht_queue_oldest_seconds: {labels: [queue], type: gauge}
  dht_queue_running: {labels: [queue], type: gauge}
  dht_queue_stats_age_seconds: {labels: [queue], type: gauge}
  dht_queue_waiting: {labels: [queue], type: gauge}
  dht_queues_discovered: {labels: [], type: gauge}
  dht_queues_omitted: {labels: [], type: gauge}
  dht_read_blocked_seconds: {labels: [], type: counter}
  dht_read_repairs: {labels: [], type: counter}
  dht_read_wait_seconds: {labels: [], type: histogram}
  dht_ready: {labels: [], type: gauge}
  dht_reclaim_blocking_peers: {labels: [], type: gauge}
  dht_reclaim_delayed_writes: {labels: [], type: counter}
  dht_reclaim_rounds: {labels: [outcome], type: counter}
  dht_reclaimed_keys: {labels: [], type: counter}
  dht_records: {labels: [], type: gauge}
  dht_records_exact: {labels: [], type: gauge}
  dht_refused: {labels: [error], type: counter}
  dht_refutations: {labels: [], type: counter}
  dht_registers_retired: {labels: [], type: counter}
  dht_repair_bytes: {labels: [direction], type: counter}
  dht_repair_differences: {labels: [], type: counter}
  dht_repair_enabled: {labels: [], type: gauge}
  dht_repair_exchanges: {labels: [outcome], type: counter}
  dht_repair_keys: {labels: [direction], type: counter}
  dht_repair_pending_keys: {labels: [], type: gauge}
  dht_repair_ranges: {labels: [result], type: counter}
  dht_repair_ranges_built: {labels: [], type: counter}
  dht_repair_round_age_seconds: {labels: [], type: gauge}
  dht_repair_unknown_ranges: {labels: [], type: gauge}
  dht_replica_below_floor: {labels: [], type: counter}
  dht_replica_duration_seconds: {labels: [operation], type: histogram}
  dht_replica_errors: {labels: [], type: counter}
  dht_replica_operations: {labels: [operation], type: counter}
  dht_replica_superseded: {labels: [], type: counter}
  dht_replication_lag_seconds: {labels: [], type: gauge}
  dht_replication_whole: {labels: [], type: gauge}
  dht_requests_pending: {labels: [], type: gauge}
  dht_restamps: {labels: [], type: counter}
  dht_restored_records: {labels: [], type: counter}
  dht_retries_deduplicated: {labels: [], type: counter}
  dht_rounds: {labels: [], type: counter}
  dht_rounds_preempted: {labels: [], type: counter}
  dht_scrubbed_bytes: {labels: [], type: counter}
  dht_search_bytes: {labels: [], type: gauge}
  dht_search_faiss: {labels: [], type: gauge}
  dht_search_items: {labels: [], type: gauge}
  dht_search_skipped: {labels: [], type: gauge}
  dht_snapshot_pause_seconds: {labels: [], type: gauge}
  dht_snapshots_expected: {labels: [], type: gauge}
  dht_store_background_errors: {labels: [], type: gauge}
  dht_store_block_cache_bytes: {labels: [], type: gauge}
  dht_store_bytes: {labels: [], type: gauge}
  dht_store_cached_records: {labels: [], type: gauge}
  dht_store_live_bytes: {labels: [], type: gauge}
  dht_store_memtable_bytes: {labels: [], type: gauge}
  dht_store_pending_compaction_bytes: {labels: [], type: gauge}
  dht_store_recount_failed: {labels: [], type: gauge}
  dht_store_refuses_writes: {labels: [], type: gauge}
  dht_store_sealed: {labels: [], type: gauge}
  dht_store_sst_bytes: {labels: [], type: gauge}
  dht_store_up: {labels: [], type: gauge}
  dht_store_value_file_bytes: {labels: [], type: gauge}
  dht_store_wal_bytes: {labels: [], type: gauge}
  dht_suspicions: {labels: [], type: counter}
  dht_sync_duration_seconds: {labels: [], type: histogram}
  dht_tombstone_oldest_seconds: {labels: [], type: gauge}
  dht_tombstones: {labels: [], type: gauge}
  dht_topology_epoch: {labels: [], type: gauge}
  dht_transaction_wait_seconds: {labels: [], type: gauge}
  dht_transactions: {labels: [], type: counter}
  dht_transactions_ended: {labels: [], type: counter}
  dht_watch_delay_seconds: {labels: [], type: histogram}
  dht_watch_records: {labels: [], type: counter}
  dht_watches: {labels: [], type: gauge}
  dht_write_stall_seconds: {labels: [], type: gauge}
  process_cpu_seconds: {labels: [], type: counter}
  process_max_fds: {labels: [], type: gauge}
  process_open_fds: {labels: [], type: gauge}
  process_resident_memory_bytes: {labels: [], type: gauge}
  process_start_time_seconds: {labels: [], type: gauge}
  process_virtual_memory_bytes: {labels: [], type: gauge}
python:
  agi.core.dht:
    AccessDenied:
      code: value
      exit_code: value
      is a: [DHTError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
    AlreadyExists:
      code: value
      is a: [DHTError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
    Arrays:
      decode: (data)
      encode: (value)
      made by: ()
    AwaitedJob:
      id: value
      key: value
      made by: (queue, id, key, state)
      queue: value
      state: value
    BatchError:
      code: value
      exit_code: value
      failed: value
      is a: [DHTError, Exception, BaseException]
      made by: (failed)
    BootstrapConflict:
      code: value
      is a: [ClusterError, DHTError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
    Cache:
      __aenter__: async ()
      __aexit__: async (*_)
      __len__: ()
      close: async ()
      get: async (key, *, timeout=None)
      get_many: async (keys, *, timeout=None)
      made by: (client, prefix, max_stale, cache_bytes)
    ChangePlan:
      arcs: value
      cluster: value
      doubtful_share: value
      epoch: value
      generation: value
      gone_share: value
      is a: [dict]
      lost: value
      made by: (*args)
      moves: value
      note: value
      shares: value
      survivors: value
      voters: value
    ChangeRefused:
      code: value
      is a: [ClusterError, DHTError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
    ClientClosed:
      code: value
      exit_code: value
      is a: [DHTError, RuntimeError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
    ClockSkew:
      code: value
      exit_code: value
      is a: [DHTError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
      retryable: value
    ClonedNode:
      code: value
      is a: [ClusterError, DHTError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
    ClusterError:
      code: value
      exit_code: value
      is a: [DHTError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
    ClusterTopology:
      cluster: value
      counts_calls: value
      decided_ms: value
      digest: value
      epoch: value
      factor: value
      generation: value
      hash_algorithm: value
      hlc: value
      in_transition: value
      is a: [dict]
      kept_ms: value
      lost: value
      made by: (*args)
      members: value
      note: value
      read_consistency: value
      retry_count: value
      timeout_ms: value
      virtual_nodes: value
      voters: value
      write_consistency: value
    Codec:
      decode: (data)
      encode: (value)
    Collection:
      count: async (*, where=None, under='', consistency=None, timeout=None)
      definition: value
      delete: async (key, *, timeout=None)
      delete_many: async (keys, *, timeout=None)
      delete_where: async (where, *, under='', timeout=None)
      get: async (key, *, timeout=None)
      get_many: async (keys, *, timeout=None)
      index_texts: async (text_of=None, *, replace=False, progress=None, timeout=None)
      list_items: async (limit=100, *, where=None, under='', after=None, consistency=None, timeout=None)
      packed: (vector=None, value=b'', fields=None, *, text=None)
      prefix: value
      put: async (key, vector=None, value=b'', *, text=None, fields=None, ttl_seconds=None, timeout=None)
      put_many: async (items, *, ttl_seconds=None, timeout=None)
      search: async (vector=None, k=10, *, text=None, keyword_weight=None, where=None, under='', after=None, consistency=None,
        timeout=None)
      update_fields: async (key, fields, *, remove=(), timeout=None, nested=True)
    CollectionItem:
      entry: value
      fields: value
      key: value
      made by: (key, value, fields, vectors, entry)
      value: value
      vectors: value
    ConfigError:
      code: value
      exit_code: value
      is a: [DHTError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
    ConnectFailed:
      code: value
      is a: [TransportError, DHTError, ConnectionError, OSError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
    Consistency:
      ALL: = 3
      LINEARIZABLE: = 4
      ONE: = 1
      QUORUM: = 2
      is a: [int]
      parse: (value)
    DHTClient:
      __aenter__: async ()
      __aexit__: async (*_)
      all_gather: async (name, value, *, rank=None, size=None, timeout=None)
      barrier: async (name, *, rank=None, size=None, timeout=None)
      cache: (prefix, *, max_stale=1.0, cache_bytes=67108864)
      cancel_change: async (*, timeout=60.0)
      close: async ()
      collection: async (prefix, *, dims=None, metric='cosine', model='', language='', timeout=None)
      compare_and_set: async (key, expected, value, *, ttl_seconds=None, timeout=None, keep_ttl=False)
      config: value
      connect: async (addresses=None, *, timeout=None, bootstrap_nodes=None)
      copy: (prefix)
      count_keys: async (prefix='', *, start=None, end=None, consistency=None, timeout=None)
      delete: async (key, consistency=None, *, timeout=None, if_version=None, fence=None)
      delete_many: async (keys, *, consistency=None, timeout=None)
      delete_prefix: async (prefix, *, timeout=None)
      drop_collection: async (prefix, *, timeout=None)
      exists: async (key, *, consistency=None, timeout=None)
      get: async (key, consistency=None, *, timeout=None, fence=None)
      get_entries: async (keys, *, consistency=None, timeout=None)
      get_entry: async (key, *, consistency=None, timeout=None, fence=None)
      get_many: async (keys, *, consistency=None, timeout=None)
      history: async ()
      incr: async (key, delta=1, *, ttl_seconds=None, timeout=None, initial_ttl=None)
      iterate: (prefix='', *, page_size=1000, start=None, end=None, reverse=False, consistency=None, timeout=None)
      iterate_entries: (prefix='', *, page_size=1000, start=None, end=None, reverse=False, consistency=None, timeout=None)
      iterate_keys: (prefix='', *, page_size=1000, start=None, end=None, reverse=False, consistency=None, timeout=None)
      iterate_whole: (prefix='', *, timeout=None)
      leave: async (node_id, *, force=False, host=False, timeout=None, on_progress=None)
      locate: async (key)
      lock: (name, *, ttl=10.0, timeout=None)
      lock_status: async (name, *, timeout=None)
      made by: (config=None, ring=None, *, cluster=None, timeout=None, read_consistency=None, write_consistency=None, retry_count=None,
        retry_unknown=False, connection_pool_size=2, unix=True, queue_s=0.5, once=(), once_bytes=67108864, identity=None,
        transport=None, tracing=False, read_only=False, seed_transport=None, data_transport=None, clock=None, rng=None)
      on_member_status: (callback)
      open: async (place=None, *, connect_timeout=None, **settings)
      open_reader: async (key, *, consistency=None, timeout=None, fence=None)
      open_writer: (key, *, ttl_seconds=None, if_absent=False, if_version=None, fence=None, timeout=None)
      plan: async (what, node_id='', *, force=False, lose_data=False, weight=0.0, rack='', zone='', lost=(), host=False)
      put: async (key, value, ttl_seconds=None, consistency=None, *, timeout=None, if_version=None, if_absent=False, fence=None,
        keep_ttl=False)
      put_many: async (items, *, ttl_seconds=None, consistency=None, timeout=None)
      queue: (name, *, lease=30.0, tries=5, codec=None, result_codec=None)
      queues: async (prefix='')
      recover: async (lost, *, confirm, timeout=None, on_progress=None)
      remove: async (node_id, *, force=False, lose_data=False, host=False, timeout=None, on_progress=None)
      repair: async (node_id=None, tokens=None, on_progress=None, *, lose_data=False)
      ring: value
      scan: async (prefix='', limit=1000, *, start=None, end=None, reverse=False, consistency=None, timeout=None)
      semaphore: (name, n, *, ttl=10.0, timeout=None)
      set_weight: async (node_id, weight, *, timeout=None, on_progress=None)
      snapshot: async (to=None, *, keep=None, max_pause=1.0, on_progress=None)
      spans: async (trace_id, *, silent=None)
      spread: async (*, timeout=None, on_progress=None)
      stats: async ()
      status: async ()
      topology: async ()
      touch: async (key, ttl_seconds, *, timeout=None)
      transact: async (change, *, timeout=None, fence=None)
      try_lock: async (name, *, ttl=10.0)
      update: async (key, change, *, ttl_seconds=None, timeout=None, keep_ttl=False)
      wait_for: async (key, *, timeout=None)
      wait_healthy: async (timeout=None, *, on_progress=None)
      wait_replaced: async (node_id, *, timeout=None, on_progress=None)
      watch: (key=None, *, prefix=None)
    DHTConfig:
      read_consistency: value
      replication_factor: value
      retry_count: value
      timeout_ms: value
      virtual_nodes: value
      write_consistency: value
    DHTEntry:
      __contains__: (*arguments)
      __getitem__: (*arguments)
      __iter__: (*arguments)
      created_at: value
      is a: [tuple]
      key: value
      made by: (key, value, version=0, ttl_seconds=0, created_at=0, updated_at=0, *more, **named)
      ttl_seconds: value
      updated_at: value
      value: value
      version: value
    DHTError:
      answered: value
      code: value
      exit_code: value
      is a: [Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
      message: value
      needed: value
      retryable: value
    DeadJob:
      body: value
      decode_error: value
      decoded: value
      died_at: value
      error: value
      id: value
      key: value
      made by: (id, body, key, tries, error, died_at, decoded=None, decode_error='')
      tries: value
    Definition:
      dims: value
      drop_id: value
      dropping: value
      emptied: value
      exclusive: value
      language: value
      made by: (dims, metric='cosine', model='', dropping=False, drop_id=0, emptied=False, exclusive=False, language='')
      metric: value
      model: value
    Entry:
      created_ms: value
      expires_ms: value
      key: value
      made by: (key, value, version, expires_ms, created_ms, updated_ms)
      updated_ms: value
      value: value
      version: value
    EntryWithParts:
      entry: value
      lacks: value
      made by: (entry, parts=..., lacks='')
      parts: value
    Fence:
      fence: value
      lock: value
      made by: (lock, token)
      token: value
    FenceRejected:
      code: value
      exit_code: value
      is a: [DHTError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
    FolderMismatch:
      code: value
      exit_code: value
      is a: [StorageError, DHTError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
    FolderUnusable:
      code: value
      exit_code: value
      is a: [StorageError, DHTError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
    FrameTooLarge:
      code: value
      is a: [TransportError, DHTError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
      retryable: value
    HashRing:
      HASH_SPACE: value
      add_node: (node)
      copy: ()
      default_vnodes: value
      get_arc: (key)
      get_node: (key)
      get_nodes: (key, count=None)
      get_partition: (key=None, *, node_id=None)
      made by: (nodes=(), hash_algorithm='md5', factor=3, *, default_vnodes=None)
      node_count: value
      nodes: value
      ownership: (factor=1)
      remove_node: (node_id)
      ring: value
      virtual_nodes: value
      vnode_count: value
    HelloRefused:
      code: value
      is a: [ClusterError, DHTError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
    Hit:
      entry: value
      fields: value
      key: value
      made by: (key, value, fields, vectors, entry, score, _weights=b'')
      score: value
      value: value
      vectors: value
    IdentityRefused:
      code: value
      is a: [ClusterError, DHTError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
    InvalidAddress:
      code: value
      is a: [InvalidRequest, DHTError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
    InvalidConsistency:
      code: value
      is a: [InvalidRequest, DHTError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
    InvalidKey:
      code: value
      is a: [InvalidRequest, DHTError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
    InvalidRequest:
      code: value
      exit_code: value
      is a: [DHTError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
    InvalidTTL:
      code: value
      is a: [InvalidRequest, DHTError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
    InvalidValue:
      code: value
      is a: [InvalidRequest, DHTError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
    Job:
      attempt: value
      body: value
      cancelled: value
      dependencies: async (queue=None)
      done: async (result=None, *, tx=None)
      fail: async (error='', *, delay=0.0, retry=True)
      id: value
      key: value
      postpone: async (delay=0.0, *, after=None, any_outcome=False)
      report: async (progress)
      tries: value
    JobCancelled:
      code: value
      is a: [DHTError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
    JobChanged:
      code: value
      is a: [DHTError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
    JobFailed:
      code: value
      is a: [DHTError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
    JobHandle:
      cancel: async (*, dependencies=False)
      id: value
      made by: (access, job_id, mark=None, options=None, digest=b'')
      resolve: async (result=None)
      result: async (timeout=None)
      retry: async ()
      status: async ()
      waits_for: async (limit=100)
    JobLost:
      code: value
      is a: [DHTError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
    JobStatus:
      attempts: value
      blocked: value
      error: value
      id: value
      key: value
      made by: (id, state, priority, key, attempts, progress, error, blocked=False, worker='', seconds=0.0)
      priority: value
      progress: value
      seconds: value
      state: value
      worker: value
    Json:
      decode: (data)
      encode: (value)
      made by: (type=...)
    KeyFileUnusable:
      code: value
      exit_code: value
      is a: [StorageError, DHTError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
    KeyLocation:
      is a: [dict]
      made by: (*args)
      replicas: value
      token: value
    LinkClosed:
      code: value
      is a: [TransportError, DHTError, ConnectionError, OSError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
    LiveCopy:
      __aenter__: async ()
      __aexit__: async (*_)
      __getitem__: (key)
      __iter__: ()
      __len__: ()
      catch_up: async (timeout=None)
      changed: async (timeout=None, *, since=None)
      changes: value
      close: async ()
      closed: value
      is_complete: value
      items: ()
      keys: ()
      made by: (client, span, inbox)
      values: ()
    Lock:
      __aenter__: async ()
      __aexit__: async (kind, error, _)
      check: ()
      fence: value
      held: value
      name: value
      release: async ()
      token: value
    LockHeld:
      code: value
      exit_code: value
      is a: [DHTError, TimeoutError, OSError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
      retryable: value
    LockLost:
      code: value
      exit_code: value
      is a: [DHTError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
    LockStatus:
      holder: value
      lease_seconds: value
      made by: (name, holder, token, lease_seconds, version)
      name: value
      token: value
      version: value
    MakingRoom:
      code: value
      is a: [Unavailable, DHTError, RuntimeError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
    MappingView:
      __bool__: ()
      __contains__: (key)
      __delitem__: (key)
      __getitem__: (key)
      __iter__: ()
      __len__: ()
      __setitem__: (key, value)
      clear: ()
      items: ()
      keys: ()
      pop: (key, default=...)
      popitem: ()
      setdefault: (key, default=None)
      update: (other=(), /, **named)
      values: ()
    MemberStatus:
      ALIVE: = 0
      DEAD: = 2
      LEFT: = 3
      SUSPECT: = 1
      is a: [int]
    MessagePack:
      decode: (data)
      encode: (value)
      made by: (type=...)
    NewItem:
      fields: value
      made by: (vector=None, value=b'', fields=..., text=None)
      text: value
      value: value
      vector: value
    Node:
      address: value
      endpoint: value
      made by: (node_id, address, port, weight=1.0, virtual_nodes=150, metadata=...)
      metadata: value
      node_id: value
      port: value
      virtual_nodes: value
      weight: value
    NodeStatistics:
      bytes: value
      change: value
      cpu_s: value
      deletes: value
      disk_bytes: value
      disk_free_bytes: value
      error: value
      factor: value
      failures: value
      failures_tolerated: value
      fence_checks: value
      gets: value
      hints: value
      hints_for: value
      hosts: value
      is a: [dict]
      keys: value
      keys_exact: value
      lag_s: value
      last_round_s: value
      made by: (*args)
      missing: value
      missing_more: value
      node_id: value
      puts: value
      read_repairs: value
      ready: value
      recent: value
      reclaim: value
      replicas: value
      rss_bytes: value
      scans: value
      searches: value
      serves: value
      version: value
      violations: value
      waiting_for: value
      without_quorum: value
    NodeStatus:
      address: value
      audit_trouble: value
      boot: value
      bytes: value
      change: value
      data_folder: value
      epoch: value
      error: value
      faster: value
      generation: value
      hints: value
      hints_lost: value
      is a: [dict]
      keys: value
      keys_exact: value
      made by: (*args)
      missing_peers: value
      node_id: value
      peers: value
      ready: value
      reclaim: value
      repair: value
      sealed: value
      security: value
      serves: value
      storage: value
      violations: value
      waiting_for: value
    NotACounter:
      code: value
      is a: [InvalidRequest, DHTError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
    NotFound:
      code: value
      is a: [DHTError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
    NotReady:
      code: value
      exit_code: value
      is a: [Unavailable, DHTError, RuntimeError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
    OlderNode:
      code: value
      exit_code: value
      is a: [ProtocolMismatch, TransportError, DHTError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
    OutcomeUnknown:
      code: value
      exit_code: value
      is a: [DHTError, TimeoutError, OSError, RuntimeError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
    Overloaded:
      code: value
      exit_code: value
      is a: [Unavailable, DHTError, RuntimeError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
    Partition:
      first: value
      last: value
      made by: (first, last, replicas)
      ranges: ()
      replicas: value
      width: value
    Parts:
      claims: value
      describe_if_unmovable: value
      has_part: (key, value)
      head: value
      heads: value
      is_inner: value
      is_movable: value
      kept_by: value
      made by: (*, prefix, heads, named, head, kept_by=None, is_inner=None, claims=None, outlive_manifest=False, with_new_ids=None,
        sibling_prefix=..., is_movable=False, describe_if_unmovable=None)
      named: value
      outlive_manifest: value
      prefix: value
      references: (key, value)
      sibling_prefix: value
      with_new_ids: value
    PastEpoch:
      decided_ms: value
      digest: value
      epoch: value
      generation: value
      is a: [dict]
      made by: (*args)
      note: value
      voters: value
    Permit:
      __aenter__: async ()
      __aexit__: async (kind, error, _)
      check: ()
      fence: value
      held: value
      made by: (manager, name, lease_ms, slot, size)
      name: value
      release: async ()
      slot: value
      token: value
    ProtocolMismatch:
      code: value
      exit_code: value
      is a: [TransportError, DHTError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
      retryable: value
    Queue:
      add: async (body, *, delay=0.0, key='', timeout=None, tx=None)
      add_many: async (bodies, *, delay=0.0, timeout=None, tx=None)
      as_completed: (jobs, *, timeout=None)
      cancel_many: async (jobs)
      current_job: ()
      dead: ()
      delete: async ()
      drop_dead: async ()
      handle: (job_id='', *, key='')
      is_paused: async ()
      jobs: (state=None)
      join: async (*, timeout=None, progress=None)
      limits: async ()
      map: (bodies, *, buffersize=1024, priority='normal', result_ttl=86400.0, timeout=None)
      name: value
      pause: async ()
      prune: async (keep)
      repair: async ()
      resume: async ()
      retry_dead: async ()
      schedule: async (name, body=b'', *, every=None, cron=None, timezone=None, priority='normal', overlap=True, result_ttl=86400.0)
      schedules: async ()
      set_limits: async (*, running=None, per_second=None)
      status: async ()
      stop: ()
      submit: async (body, *, priority='normal', delay=0.0, key='', retry=False, if_changed='raise', after=(), any_outcome=False,
        result_ttl=None, timeout=None, tx=None)
      submit_many: async (bodies, *, priority='normal', delay=0.0, keys=None, retry=False, if_changed='raise', after=(),
        any_outcome=False, result_ttl=None, timeout=None, tx=None)
      take: async (*, timeout=None)
      unschedule: async (name)
      work: async (function, *, concurrency=1, idle=None, time_limit=None, grace=8.0)
    QueueLimits:
      __bool__: ()
      made by: (running=None, per_second=None)
      per_second: value
      running: value
    QueueStatus:
      blocked: value
      dead: value
      delayed: value
      done: value
      idle: value
      made by: (waiting, delayed, dead, done, oldest_s, idle, running, blocked=0, unchecked=0)
      oldest_s: value
      running: value
      unchecked: value
      waiting: value
    RAW: value
    ReadOnly:
      code: value
      is a: [InvalidRequest, DHTError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
    Removed:
      asks_again: value
      code: value
      counted: value
      is a: [ClusterError, DHTError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
      members: value
    RepairReport:
      bytes_received: value
      bytes_sent: value
      differences: value
      differing_ranges: value
      done: value
      dropped: value
      error: value
      failed: value
      given_up: value
      is a: [dict]
      keys_received: value
      keys_sent: value
      made by: (*args)
      peers: value
      progress: value
      ranges: value
      rebuilding: value
      replaced: value
      running: value
      young: value
    RunningJob:
      id: value
      made by: (worker, seconds, tries, id='', preview='')
      preview: value
      seconds: value
      tries: value
      worker: value
    Schedule:
      body: value
      cron: value
      every: value
      last_job: value
      made by: (name, body, every, cron, timezone, priority, overlap, result_ttl, next_tick=0, last_job='')
      name: value
      next_tick: value
      overlap: value
      priority: value
      result_ttl: value
      timezone: value
    Semaphore:
      __aenter__: async ()
      __aexit__: async (kind, error, trace)
      acquire: async ()
      made by: (client, manager, name, n, lease_ms, timeout)
      n: value
      name: value
      try_acquire: async ()
    SnapshotSummary:
      absent: value
      bytes: value
      damaged: value
      deleted: value
      folders: value
      is a: [dict]
      made by: (*args)
      name: value
      nodes: value
      pause_ms: value
      taken_ms: value
      transferred: value
      unattributed: value
    SpanRecord:
      began_us: value
      error: value
      is a: [dict]
      keys: value
      made by: (*args)
      name: value
      node_id: value
      parent_id: value
      span_id: value
      sync_us: value
      took_us: value
      trace_id: value
    StaleEpoch:
      code: value
      exit_code: value
      is a: [DHTError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
      retryable: value
    StorageClosed:
      code: value
      is a: [StorageError, DHTError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
    StorageCorrupt:
      code: value
      exit_code: value
      is a: [StorageError, DHTError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
    StorageError:
      code: value
      exit_code: value
      is a: [DHTError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
    StorageFull:
      code: value
      exit_code: value
      is a: [StorageError, Unavailable, DHTError, RuntimeError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
      retryable: value
    SyncCache:
      __enter__: ()
      __exit__: (*_)
      __len__: ()
      close: ()
      get: (key, *, timeout=None)
      get_many: (keys, *, timeout=None)
      made by: (inner, call, reopen=None)
    SyncCollection:
      count: (*, where=None, under='', consistency=None, timeout=None)
      definition: value
      delete: (key, *, timeout=None)
      delete_many: (keys, *, timeout=None)
      delete_where: (where, *, under='', timeout=None)
      get: (key, *, timeout=None)
      get_many: (keys, *, timeout=None)
      index_texts: (text_of=None, *, replace=False, progress=None, timeout=None)
      list_items: (limit=100, *, where=None, under='', after=None, consistency=None, timeout=None)
      packed: (vector=None, value=b'', fields=None, *, text=None)
      prefix: value
      put: (key, vector=None, value=b'', *, text=None, fields=None, ttl_seconds=None, timeout=None)
      put_many: (items, *, ttl_seconds=None, timeout=None)
      search: (vector=None, k=10, *, text=None, keyword_weight=None, where=None, under='', after=None, consistency=None,
        timeout=None)
      update_fields: (key, fields, *, remove=(), timeout=None, nested=True)
    SyncDHTClient:
      __enter__: ()
      __exit__: (*_)
      all_gather: (name, value, *, rank=None, size=None, timeout=None)
      barrier: (name, *, rank=None, size=None, timeout=None)
      cache: (prefix, *, max_stale=1.0, cache_bytes=67108864)
      cancel_change: (*, timeout=60.0)
      close: ()
      collection: (prefix, *, dims=None, metric='cosine', model='', language='', timeout=None)
      compare_and_set: (key, expected, value, *, ttl_seconds=None, timeout=None, keep_ttl=False)
      config: value
      connect: (addresses=None, *, timeout=None, bootstrap_nodes=None)
      copy: (prefix)
      count_keys: (prefix='', *, start=None, end=None, consistency=None, timeout=None)
      delete: (key, consistency=None, *, timeout=None, if_version=None, fence=None)
      delete_many: (keys, *, consistency=None, timeout=None)
      delete_prefix: (prefix, *, timeout=None)
      drop_collection: (prefix, *, timeout=None)
      exists: (key, *, consistency=None, timeout=None)
      get: (key, consistency=None, *, timeout=None, fence=None)
      get_entries: (keys, *, consistency=None, timeout=None)
      get_entry: (key, *, consistency=None, timeout=None, fence=None)
      get_many: (keys, *, consistency=None, timeout=None)
      history: ()
      incr: (key, delta=1, *, ttl_seconds=None, timeout=None, initial_ttl=None)
      iterate: (prefix='', *, page_size=1000, start=None, end=None, reverse=False, consistency=None, timeout=None)
      iterate_entries: (prefix='', *, page_size=1000, start=None, end=None, reverse=False, consistency=None, timeout=None)
      iterate_keys: (prefix='', *, page_size=1000, start=None, end=None, reverse=False, consistency=None, timeout=None)
      iterate_whole: (prefix='', *, timeout=None)
      leave: (node_id, *, force=False, host=False, timeout=None, on_progress=None)
      locate: (key)
      lock: (name, *, ttl=10.0, timeout=None)
      lock_status: (name, *, timeout=None)
      made by: (config=None, ring=None, *, cluster=None, timeout=None, read_consistency=None, write_consistency=None, retry_count=None,
        retry_unknown=False, connection_pool_size=2, unix=True, queue_s=0.5, once=(), once_bytes=67108864, identity=None,
        transport=None, tracing=False, read_only=False, seed_transport=None, data_transport=None, clock=None, rng=None)
      map: (prefix='', *, codec=...)
      on_member_status: (callback)
      open: (place=None, *, connect_timeout=None, **settings)
      open_reader: (key, *, consistency=None, timeout=None, fence=None)
      open_writer: (key, *, ttl_seconds=None, if_absent=False, if_version=None, fence=None, timeout=None)
      plan: (what, node_id='', *, force=False, lose_data=False, weight=0.0, rack='', zone='', lost=(), host=False)
      put: (key, value, ttl_seconds=None, consistency=None, *, timeout=None, if_version=None, if_absent=False, fence=None,
        keep_ttl=False)
      put_many: (items, *, ttl_seconds=None, consistency=None, timeout=None)
      queue: (name, *, lease=30.0, tries=5, codec=None, result_codec=None)
      queues: (prefix='')
      recover: (lost, *, confirm, timeout=None, on_progress=None)
      remove: (node_id, *, force=False, lose_data=False, host=False, timeout=None, on_progress=None)
      repair: (node_id=None, tokens=None, on_progress=None, *, lose_data=False)
      ring: value
      scan: (prefix='', limit=1000, *, start=None, end=None, reverse=False, consistency=None, timeout=None)
      semaphore: (name, n, *, ttl=10.0, timeout=None)
      set_weight: (node_id, weight, *, timeout=None, on_progress=None)
      snapshot: (to=None, *, keep=None, max_pause=1.0, on_progress=None)
      spans: (trace_id, *, silent=None)
      spread: (*, timeout=None, on_progress=None)
      stats: ()
      status: ()
      topology: ()
      touch: (key, ttl_seconds, *, timeout=None)
      transact: (change, *, timeout=None, fence=None)
      try_lock: (name, *, ttl=10.0)
      update: (key, change, *, ttl_seconds=None, timeout=None, keep_ttl=False)
      wait_for: (key, *, timeout=None)
      wait_healthy: (timeout=None, *, on_progress=None)
      wait_replaced: (node_id, *, timeout=None, on_progress=None)
      watch: (key=None, *, prefix=None)
    SyncJob:
      attempt: value
      body: value
      cancelled: value
      dependencies: (queue=None)
      done: (result=None, *, tx=None)
      fail: (error='', *, delay=0.0, retry=True)
      id: value
      key: value
      postpone: (delay=0.0, *, after=None, any_outcome=False)
      report: (progress)
      tries: value
    SyncJobHandle:
      cancel: (*, dependencies=False)
      id: value
      made by: (handle, call, reopen=None, codecs=...)
      resolve: (result=None)
      result: (timeout=None)
      retry: ()
      status: ()
      waits_for: (limit=100)
    SyncLiveCopy:
      __enter__: ()
      __exit__: (*_)
      __getitem__: (key)
      __iter__: ()
      __len__: ()
      catch_up: (timeout=None)
      changed: (timeout=None, *, since=None)
      changes: value
      close: ()
      is_complete: value
      items: ()
      keys: ()
      made by: (inner, call, reopen=None)
      values: ()
    SyncLock:
      __enter__: ()
      __exit__: (kind, error, _)
      check: ()
      fence: value
      held: value
      name: value
      release: ()
      token: value
    SyncPermit:
      __enter__: ()
      __exit__: (kind, error, _)
      check: ()
      fence: value
      held: value
      made by: (permit, call)
      name: value
      release: ()
      slot: value
      token: value
    SyncQueue:
      add: (body, *, delay=0.0, key='', timeout=None, tx=None)
      add_many: (bodies, *, delay=0.0, timeout=None, tx=None)
      as_completed: (jobs, *, timeout=None)
      cancel_many: (jobs)
      current_job: ()
      dead: ()
      delete: ()
      drop_dead: ()
      handle: (job_id='', *, key='')
      is_paused: ()
      jobs: (state=None)
      join: (*, timeout=None, progress=None)
      limits: ()
      map: (bodies, *, buffersize=1024, priority='normal', result_ttl=86400.0, timeout=None)
      name: value
      pause: ()
      prune: (keep)
      repair: ()
      resume: ()
      retry_dead: ()
      schedule: (name, body=b'', *, every=None, cron=None, timezone=None, priority='normal', overlap=True, result_ttl=86400.0)
      schedules: ()
      set_limits: (*, running=None, per_second=None)
      status: ()
      stop: ()
      submit: (body, *, priority='normal', delay=0.0, key='', retry=False, if_changed='raise', after=(), any_outcome=False,
        result_ttl=None, timeout=None, tx=None)
      submit_many: (bodies, *, priority='normal', delay=0.0, keys=None, retry=False, if_changed='raise', after=(), any_outcome=False,
        result_ttl=None, timeout=None, tx=None)
      take: (*, timeout=None)
      unschedule: (name)
      work: (function, *, concurrency=1, idle=None, time_limit=None, grace=8.0)
    SyncSemaphore:
      __enter__: ()
      __exit__: (kind, error, trace)
      acquire: ()
      made by: (semaphore, call, reopen=None)
      n: value
      name: value
      try_acquire: ()
    SyncTransaction:
      delete: (key)
      expect: (key, version)
      get: (key)
      get_many: (keys)
      put: (key, value, ttl_seconds=None, *, keep_ttl=False)
    SyncValueReader:
      created_ms: value
      expires_ms: value
      key: value
      made by: (inner, call, reopen=None)
      read: (*, offset=0, size=None)
      read_into: (buffer, offset=0)
      size: value
      updated_ms: value
      version: value
      write_to: (file, offset=0, size=None)
    SyncValueWriter:
      __enter__: ()
      __exit__: (kind, *_)
      abort: ()
      closed: value
      commit: ()
      key: value
      made by: (inner, call)
      size: value
      version: value
      write: (data)
      write_from: (file)
    SyncWatch:
      __enter__: ()
      __exit__: (*_)
      __next__: ()
      close: ()
      made by: (inner, call, reopen=None)
      next: (timeout=None)
    TEXT: value
    TimedOut:
      code: value
      is a: [Unavailable, DHTError, RuntimeError, TimeoutError, OSError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
    Transaction:
      delete: (key)
      expect: async (key, version)
      get: async (key)
      get_many: async (keys)
      put: (key, value, ttl_seconds=None, *, keep_ttl=False)
    TransportError:
      code: value
      exit_code: value
      is a: [DHTError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
      retryable: value
    Truncated:
      code: value
      is a: [Unavailable, DHTError, RuntimeError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
    Unavailable:
      code: value
      exit_code: value
      is a: [DHTError, RuntimeError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
      retryable: value
    UnknownDisk:
      code: value
      is a: [ClusterError, DHTError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
    ValueReader:
      created_ms: value
      expires_ms: value
      key: value
      made by: (client, entry, timeout=None, consistency=None)
      read: async (*, offset=0, size=None)
      read_into: async (buffer, offset=0)
      size: value
      updated_ms: value
      version: value
      write_to: async (file, offset=0, size=None)
    ValueWriter:
      __aenter__: async ()
      __aexit__: async (kind, *_)
      abort: async ()
      closed: value
      commit: async ()
      key: value
      made by: (client, key, terms)
      size: value
      version: value
      write: async (data)
      write_from: async (file)
    VersionConflict:
      code: value
      exit_code: value
      is a: [DHTError, Exception, BaseException]
      made by: (message='', *, version=0, needed=0, answered=0)
      version: value
    Watch:
      __aenter__: async ()
      __aexit__: async (*_)
      __anext__: async ()
      close: async ()
      closed: value
      made by: (client, span, inbox)
      next: async (timeout=None)
    WatchEvent:
      complete: value
      is a: [tuple]
      key: value
      made by: (key, value, version, complete=False)
      value: value
      version: value
    WrongFence:
      code: value
      is a: [InvalidRequest, DHTError, Exception, BaseException]
      made by: (message='', *, needed=0, answered=0)
  agi.core.dht.client:
    Arrays: as agi.core.dht.Arrays
    AwaitedJob: as agi.core.dht.AwaitedJob
    Cache: as agi.core.dht.Cache
    Codec: as agi.core.dht.Codec
    Collection: as agi.core.dht.Collection
    CollectionItem: as agi.core.dht.CollectionItem
    ConsistencyLevel: as agi.core.dht.Consistency
    DHTClient: as agi.core.dht.DHTClient
    DHTConfig: as agi.core.dht.DHTConfig
    DHTEntry: as agi.core.dht.DHTEntry
    DeadJob: as agi.core.dht.DeadJob
    Definition: as agi.core.dht.Definition
    EntryWithParts: as agi.core.dht.EntryWithParts
    Hit: as agi.core.dht.Hit
    Job: as agi.core.dht.Job
    JobHandle: as agi.core.dht.JobHandle
    JobStatus: as agi.core.dht.JobStatus
    Json: as agi.core.dht.Json
    LiveCopy: as agi.core.dht.LiveCopy
    Lock: as agi.core.dht.Lock
    MappingView: as agi.core.dht.MappingView
    MessagePack: as agi.core.dht.MessagePack
    NewItem: as agi.core.dht.NewItem
    Permit: as agi.core.dht.Permit
    Queue: as agi.core.dht.Queue
    QueueLimits: as agi.core.dht.QueueLimits
    QueueStatus: as agi.core.dht.QueueStatus
    RAW: value
    RunningJob: as agi.core.dht.RunningJob
    Schedule: as agi.core.dht.Schedule
    Semaphore: as agi.core.dht.Semaphore
    SyncCache: as agi.core.dht.SyncCache
    SyncCollection: as agi.core.dht.SyncCollection
    SyncDHTClient: as agi.core.dht.SyncDHTClient
    SyncJob: as agi.core.dht.SyncJob
    SyncJobHandle: as agi.core.dht.SyncJobHandle
    SyncLiveCopy: as agi.core.dht.SyncLiveCopy
    SyncLock: as agi.core.dht.SyncLock
    SyncPermit: as agi.core.dht.SyncPermit
    SyncQueue: as agi.core.dht.SyncQueue
    SyncSemaphore: as agi.core.dht.SyncSemaphore
    SyncTransaction: as agi.core.dht.SyncTransaction
    SyncValueReader: as agi.core.dht.SyncValueReader
    SyncValueWriter: as agi.core.dht.SyncValueWriter
    SyncWatch: as agi.core.dht.SyncWatch
    TEXT: value
    Transaction: as agi.core.dht.Transaction
    ValueReader: as agi.core.dht.ValueReader
    ValueWriter: as agi.core.dht.ValueWriter
    Watch: as agi.core.dht.Watch
    WatchEvent: as agi.core.dht.WatchEvent
  agi.core.dht.cognitive:
    AgentState: agi.dht.cognitive.v1.AgentState
    AgentStates:
      delete: async (agent_id)
      get: async (agent_id)
      iterate: ()
      made by: (client)
      put: async (state, *, if_version=None, ttl_seconds=None)
      update: async (agent_id, change, *, ttl_seconds=None, keep_ttl=False)
    MemoryIndex:
      delete: async (memory_type, key)
      get: async (memory_type, key)
      get_many: async (memory_type, keys)
      made by: (client)
      nearest: async (memory_type, vector, *, session_id=None, task_type=None, scenario_id=None, tag=None, success=None,
        limit=10)
      newest: async (memory_type, *, session_id=None, task_type=None, scenario_id=None, tag=None, success=None, before_ms=None,
        limit=10, after=None)
      put: async (ref, *, vector=None, ttl_seconds=None)
    MemoryRef: agi.dht.cognitive.v1.MemoryRef
    PlanCache:
      delete: async (plan_id)
      end: (name, outcome)
      find: async (request)
      get: async (plan_id)
      get_or_make: async (request, make, *, lease=15.0, timeout=600.0)
      made by: (client, *, codec=None, ttl_seconds=86400.0)
      put: async (plan, *, request=None)
    PlanGraph: agi.dht.cognitive.v1.PlanGraph
    PlanStep: agi.dht.cognitive.v1.PlanStep
    Proto:
      decode: (data)
      encode: (value)
      made by: (type)
      message: (given)
      type: value
    ServiceDirectory:
      announce: (name, host, port, *, instance='', metadata=None)
      follow: (name=None)
      lookup: async (name=None)
      made by: (client, *, lease=15.0)
    ServiceInfo: agi.dht.cognitive.v1.ServiceInfo
    Services:
      __aenter__: async ()
      __aexit__: async (*_)
      __contains__: (entry)
      __iter__: ()
      __len__: ()
      changed: async (timeout=None)
      made by: (copy)
    Session: agi.dht.cognitive.v1.Session
    Sessions:
      append: async (session_id, turns, *, timeout=15.0)
      create: async (session_id, *, user_id='', data=None, exist_ok=False)
      end: async (session_id)
      get: async (session_id)
      made by: (client, *, ttl_seconds=None)
      turns: async (session_id, limit=None)
      update: async (session_id, change)
    SkillAction: agi.dht.cognitive.v1.SkillAction
    SkillDefinition: agi.dht.cognitive.v1.SkillDefinition
    SkillParameter: agi.dht.cognitive.v1.SkillParameter
    SkillRegistry:
      current: async (skill_id)
      find: async (*, text='', category='', conditions=None, min_success=0.0, limit=10)
      get: async (skill_hash)
      made by: (client, *, fresh_seconds=10.0)
      record: async (skill_id, *, success, duration_ms=0)
      register: async (skill, *, skill_hash=None)
      retire: async (skill_id)
      stats: async (skill_id)
      versions: async (skill_id)
    SkillStats: agi.dht.cognitive.v1.SkillStats
    StoredState:
      made by: (value, version)
      value: value
      version: value
    SyncAgentStates:
      delete: (agent_id)
      get: (agent_id)
      iterate: ()
      made by: (client)
      put: (state, *, if_version=None, ttl_seconds=None)
      update: (agent_id, change, *, ttl_seconds=None, keep_ttl=False)
    SyncMemoryIndex:
      delete: (memory_type, key)
      get: (memory_type, key)
      get_many: (memory_type, keys)
      made by: (client)
      nearest: (memory_type, vector, *, session_id=None, task_type=None, scenario_id=None, tag=None, success=None, limit=10)
      newest: (memory_type, *, session_id=None, task_type=None, scenario_id=None, tag=None, success=None, before_ms=None,
        limit=10, after=None)
      put: (ref, *, vector=None, ttl_seconds=None)
    SyncPlanCache:
      delete: (plan_id)
      find: (request)
      get: (plan_id)
      get_or_make: (request, make, *, lease=15.0, timeout=600.0)
      made by: (client, *, codec=None, ttl_seconds=86400.0)
      put: (plan, *, request=None)
    SyncServiceDirectory:
      announce: (name, host, port, *, instance='', metadata=None)
      follow: (name=None)
      lookup: (name=None)
      made by: (client, *, lease=15.0)
    SyncServices:
      __contains__: (entry)
      __enter__: ()
      __exit__: (*_)
      __iter__: ()
      __len__: ()
      changed: (timeout=None)
      made by: (copy)
    SyncSessions:
      append: (session_id, turns, *, timeout=15.0)
      create: (session_id, *, user_id='', data=None, exist_ok=False)
      end: (session_id)
      get: (session_id)
      made by: (client, *, ttl_seconds=None)
      turns: (session_id, limit=None)
      update: (session_id, change)
    SyncSkillRegistry:
      current: (skill_id)
      find: (*, text='', category='', conditions=None, min_success=0.0, limit=10)
      get: (skill_hash)
      made by: (client, *, fresh_seconds=10.0)
      record: (skill_id, *, success, duration_ms=0)
      register: (skill, *, skill_hash=None)
      retire: (skill_id)
      stats: (skill_id)
      versions: (skill_id)
    Turn: agi.dht.cognitive.v1.Turn
    as_dict: (message)
  agi.core.dht.config:
    AuditConfig: {keep_mb: value, level: value, path: value}
    ClusterConfig:
      bootstrap_nodes: value
      expected_nodes: value
      force_start_without: value
      name: value
      replaces: value
      stay_out: value
    Config:
      advertised_address: (bound_port=None)
      as_node: (bound_port=None)
      audit: value
      audit_folder: (bound_port=None)
      audit_level: value
      bytes_max: (key)
      cluster: value
      describe: ()
      expiry: value
      finds_address: value
      health: value
      hints: value
      kept_name: value
      key_file: value
      listens_anywhere: value
      listens_towards_peers: value
      migration: value
      needs_unix_socket: value
      network: value
      node: value
      node_id: (bound_port=None)
      observability: value
      options: value
      pace: ()
      reclaim: value
      redis: value
      remote_peers: value
      repair: value
      replication: value
      requests: value
      ring: value
      search: value
      security: value
      shared: value
      shared_settings: ()
      sources: value
      storage: value
      storage_path: (bound_port=None)
      store_name: (bound_port=None)
      typed: (key)
      unix_socket_path: (bound_port=None)
      validate: ()
      value: (key)
      versions: value
    ENVIRONMENT: value
    ExpiryConfig:
      finished_queue_ms: value
      parts_interval_ms: value
      sweep_interval_ms: value
      sweep_step: value
    HintsConfig: {age_max_s: value, bytes_max_mb: value, replay_bytes_per_s: value}
    KNOBS: value
    NetworkConfig:
      connection_pool_size: value
      drain_timeout_ms: value
      host: value
      port: value
      retry_count: value
      reuse_port: value
      timeout_ms: value
      transport: value
      ucx_bytes_min: value
      unix_socket: value
    NodeConfig:
      advertise: value
      id: value
      numa: value
      per_host: value
      rack: value
      weight: value
      zone: value
    ObservabilityConfig:
      export_spans: value
      log_file_mb: value
      log_format: value
      log_level: value
      slow_request_ms: value
    ReplicationConfig: {factor: value, read_consistency: value, write_consistency: value}
    RequestsConfig:
      dedup_entries: value
      hedge_budget: value
      hedge_percentile: value
      pending_bytes_max_mb: value
      queue_ms: value
    RingConfig: {hash_algorithm: value, virtual_nodes: value}
    StorageConfig:
      backend: value
      cache_size_mb: value
      key_file: value
      lock_wait_ms: value
      memory_max_mb: value
      path: value
      redis_url: value
      snapshots_expected: value
      wal_sync: value
      wal_sync_interval_ms: value
    VersionsConfig: {max_clock_skew_ms: value}
    is_loopback: (host)
    load_config: (path, environ, overrides, options=...)
    pairs_of: (settings)
    path_name: (node_id)
  agi.core.dht.errors:
    AccessDenied: as agi.core.dht.AccessDenied
    AlreadyExists: as agi.core.dht.AlreadyExists
    BatchError: as agi.core.dht.BatchError
    BootstrapConflict: as agi.core.dht.BootstrapConflict
    ChangeRefused: as agi.core.dht.ChangeRefused
    ClientClosed: as agi.core.dht.ClientClosed
    ClockSkew: as agi.core.dht.ClockSkew
    ClonedNode: as agi.core.dht.ClonedNode
    ClusterError: as agi.core.dht.ClusterError
    ConfigError: as agi.core.dht.ConfigError
    ConnectFailed: as agi.core.dht.ConnectFailed
    DHTError: as agi.core.dht.DHTError
    FenceRejected: as agi.core.dht.FenceRejected
    FolderMismatch: as agi.core.dht.FolderMismatch
    FolderUnusable: as agi.core.dht.FolderUnusable
    FrameTooLarge: as agi.core.dht.FrameTooLarge
    HelloRefused: as agi.core.dht.HelloRefused
    IdentityRefused: as agi.core.dht.IdentityRefused
    InvalidAddress: as agi.core.dht.InvalidAddress
    InvalidConsistency: as agi.core.dht.InvalidConsistency
    InvalidKey: as agi.core.dht.InvalidKey
    InvalidRequest: as agi.core.dht.InvalidRequest
    InvalidTTL: as agi.core.dht.InvalidTTL
    InvalidValue: as agi.core.dht.InvalidValue
    JobCancelled: as agi.core.dht.JobCancelled
    JobChanged: as agi.core.dht.JobChanged
    JobFailed: as agi.core.dht.JobFailed
    JobLost: as agi.core.dht.JobLost
    KeyFileUnusable: as agi.core.dht.KeyFileUnusable
    LinkClosed: as agi.core.dht.LinkClosed
    LockHeld: as agi.core.dht.LockHeld
    LockLost: as agi.core.dht.LockLost
    MakingRoom: as agi.core.dht.MakingRoom
    NotACounter: as agi.core.dht.NotACounter
    NotFound: as agi.core.dht.NotFound
    NotReady: as agi.core.dht.NotReady
    OlderNode: as agi.core.dht.OlderNode
    OutcomeUnknown: as agi.core.dht.OutcomeUnknown
    Overloaded: as agi.core.dht.Overloaded
    ProtocolMismatch: as agi.core.dht.ProtocolMismatch
    ReadOnly: as agi.core.dht.ReadOnly
    Removed: as agi.core.dht.Removed
    StaleEpoch: as agi.core.dht.StaleEpoch
    StorageClosed: as agi.core.dht.StorageClosed
    StorageCorrupt: as agi.core.dht.StorageCorrupt
    StorageError: as agi.core.dht.StorageError
    StorageFull: as agi.core.dht.StorageFull
    TimedOut: as agi.core.dht.TimedOut
    TransportError: as agi.core.dht.TransportError
    Truncated: as agi.core.dht.Truncated
    Unavailable: as agi.core.dht.Unavailable
    UnknownDisk: as agi.core.dht.UnknownDisk
    VersionConflict: as agi.core.dht.VersionConflict
    WrongFence: as agi.core.dht.WrongFence
    from_wire: (code, message, needed=0, answered=0)
  agi.core.dht.gossip:
    GossipProtocol:
      add_node: (node_id)
      dead_timeout: value
      gossip_interval: value
      incarnation: value
      indirect_probes: value
      made by: (node_id, gossip_interval=1.0, suspect_timeout=5.0, dead_timeout=30.0, indirect_probes=3, *, clock=None,
        rng=None)
      node_id: value
      nodes: value
      on_status_change: (callback)
      receive_heartbeat: (node_id, incarnation=0)
      receive_suspect: (node_id, from_node, incarnation)
      remove_node: (node_id)
      start: async (ping_fn, relay_fn=None)
      stop: async ()
      suspect_timeout: value
    NodeState:
      incarnation: value
      last_heartbeat: value
      made by: (node_id, status=NodeStatus.ALIVE, incarnation=0, last_heartbeat=0, suspect_time=0, suspicions=...)
      node_id: value
      status: value
      suspect_time: value
      suspicions: value
    NodeStatus: {ALIVE: = 'alive', DEAD: = 'dead', SUSPECT: = 'suspect'}
  agi.core.dht.local:
    ClusterOfThreads:
      add_node: ()
      addresses: value
      client: (**settings)
      kill: (i)
      made by: (cluster)
      pause: (i)
      resume: (i)
      start_node: (i)
      stop: ()
      stop_node: (i)
      wait_ready: (timeout_s=20.0)
    LocalCluster:
      __aenter__: async ()
      __aexit__: async (*_)
      __enter__: ()
      __exit__: (*_)
      add_node: async ()
      addresses: value
      command: (i)
      folder: value
      identity: value
      kill: async (i)
      log: (i)
      made by: (count=3, folder=None, *, storage='rocksdb', settings=None, per_node=None, identity=None)
      node: (i)
      nodes: value
      pause: (i)
      resume: (i)
      start_node: async (i)
      stop: async ()
      stop_node: async (i)
      wait_ready: async (timeout_s=20.0)
    NodeProcess:
      alive: value
      announced: value
      made by: (process, announced)
      process: value
    wait_ready: async (addresses, node_ids, timeout_s, identity=None)
  agi.core.dht.migration:
    ClusterBackend:
      close: async ()
      count: async ()
      delete: async (key)
      get: async (key)
      made by: (client)
      open: async ()
      pages: (size)
      put: async (entry)
      scan: async (prefix, limit)
    DataMigrator:
      batch_size: value
      made by: (ring, storage, batch_size=1000, *, stores=None)
      on_node_join: async (new_node)
      on_node_leave: async (leaving_node)
      plan_join: async (new_node)
      plan_leave: async (leaving_node)
      ring: value
      storage: value
      stores: value
    MigrationPlan:
      estimated_keys: value
      key_ranges: value
      made by: (source_node, target_node, key_ranges, estimated_keys)
      source_node: value
      target_node: value
  agi.core.dht.redis:
    Scores:
      is a: [dict]
      made by: (*args)
    read: (value)
  agi.core.dht.ring:
    HASH_ALGORITHMS: value
    HashRing: as agi.core.dht.HashRing
    Node: as agi.core.dht.Node
    Partition: as agi.core.dht.Partition
    Ring:
      ends_between: (first, last)
      factor: value
      has_distinct_racks: value
      hash_algorithm: value
      made by: (nodes, hash_algorithm='md5', factor=3)
      node_count: value
      node_ids: value
      nodes: value
      ordered_at: (token)
      ownership: (factor=1)
      partition: (key)
      partition_at: (token)
      partitions: ()
      partitions_of: (node_id)
      preference: (key, count)
      replicas: (key)
      replicas_at: (token)
      sets_of: (node_id)
      token: (key)
      vnode_count: value
    TOKENS: value
    VNODES_MAX: value
    VirtualNode:
      hash_value: value
      is a: [tuple]
      made by: (hash_value, node, vnode_id)
      node: value
      vnode_id: value
    check_node_hashes: (node_ids, node_hash)
    points_of: (node)
    token_bytes: (algorithm)
  agi.core.dht.server:
    DHTServer:
      address: value
      config: value
      made by: (config)
      node: value
      ring: value
      start: async (peers=None)
      stop: async ()
      storage: value
    DHTServerConfig:
      address: value
      node_id: value
      port: value
      replication_factor: value
      settings: value
      storage_path: value
      virtual_nodes: value
    main: (arguments=None)
    open_files: ()
    serve: value
  agi.core.dht.storage:
    DHTEntry:
      __contains__: (*arguments)
      __getitem__: (*arguments)
      __iter__: (*arguments)
      created_at: value
      is a: [tuple]
      key: value
      made by: (key, value, version=1, ttl_seconds=0, created_at=0, updated_at=0, *more, **named)
      ttl_seconds: value
      updated_at: value
      value: value
      version: value
    MemoryBackend:
      close: async ()
      count: async ()
      delete: async (key)
      get: async (key)
      made by: (*, clock=None)
      open: async ()
      pages: (size)
      put: async (entry)
      scan: async (prefix, limit)
    RedisBackend:
      close: async ()
      count: async ()
      delete: async (key)
      get: async (key)
      made by: (url, *, clock=None)
      open: async ()
      pages: (size)
      put: async (entry)
      scan: async (prefix, limit)
      url: value
    RocksDBBackend:
      close: async ()
      count: async ()
      delete: async (key)
      get: async (key)
      made by: (path, *, clock=None)
      open: async ()
      pages: (size)
      path: value
      put: async (entry)
      scan: async (prefix, limit)
    StorageBackend:
      close: async ()
      count: async ()
      delete: async (key)
      get: async (key)
      made by: ()
      open: async ()
      pages: (size)
      put: async (entry)
      scan: async (prefix, limit)
  agi.core.dht.testing:
    Action: {DELETE: = 'delete', PUT: = 'put', READ: = 'read', is a: [str]}
    Call:
      action: value
      client: value
      invoked: value
      key: value
      level: value
      limit_s: value
      made by: (number, client, action, key, value, level, invoked, limit_s, returned=inf, outcome=Outcome.PENDING, version=0)
      number: value
      outcome: value
      returned: value
      value: value
      version: value
    Deadlock:
      is a: [Exception, BaseException]
      made by: (*args)
    DiskFaults:
      full_chance: value
      made by: (sync_s=(0.0002, 0.002), slow_sync_chance=0.0, slow_sync_s=(0.05, 0.5), full_chance=0.0, sync_error_chance=0.0,
        read_s=None)
      read_s: value
      slow_sync_chance: value
      slow_sync_s: value
      sync_error_chance: value
      sync_s: value
    Fault:
      amount: value
      at_s: value
      for_s: value
      hosts: value
      kind: value
      made by: (at_s, for_s, kind, hosts, amount=0)
    FaultDriver:
      counts: value
      made by: (sim, network, disks, boot, plan, wipe=..., coordinator=...)
      run: async ()
    FaultKind:
      CLOCK_JUMP: = 'clock-jump'
      CLOG: = 'clog'
      CRASH: = 'crash'
      CUT: = 'cut'
      DEAF: = 'deaf'
      FAR: = 'far'
      ISOLATE: = 'isolate'
      LOSSY: = 'lossy'
      ONE_WAY: = 'one-way'
      PARTITION: = 'partition'
      PAUSE: = 'pause'
      SWIZZLE: = 'swizzle'
      UNTOLD: = 'untold'
      WIPE: = 'wipe'
      is a: [str]
    FaultMix:
      clock_jump_ms_max: value
      deaf_percent: value
      disk: value
      down_max: value
      every_s: value
      few: value
      for_s: value
      links: value
      made by: (every_s=..., for_s=(0.05, 8.0), down_max=0, power_loss_chance=0.5, clock_jump_ms_max=5000, deaf_percent=(100,),
        few=2, links=..., disk=...)
      power_loss_chance: value
    FaultPlan:
      disk: value
      draw: (rng, hosts, *, safety_s, mix=None)
      faults: value
      hosts: value
      links: value
      made by: (safety_s, hosts, faults, links=..., disk=...)
      safety_s: value
    Finding:
      check: value
      made by: (check, text)
      text: value
    Function:
      CAS: = 'cas'
      DELETE: = 'delete'
      FENCED_WRITE: = 'fenced_write'
      INCR: = 'incr'
      LOCK: = 'lock'
      READ: = 'read'
      UNLOCK: = 'unlock'
      WRITE: = 'write'
      is a: [str]
    History:
      acknowledged: ()
      calls: value
      made by: (calls=...)
    Host:
      alive: value
      boot: (main)
      clock: value
      cpu: value
      incarnation: value
      kill: (*, power_loss=True)
      limit_cpu: (costs)
      made by: (loop, name, clock)
      name: value
      on_end: value
      pause: ()
      paused: value
      resume: ()
      run: (callback, *args)
      spawn: (coro, name=None)
      wait_end: async ()
    LimitReached:
      is a: [Exception, BaseException]
      made by: (*args)
    LinkFaults:
      delay_max_s: value
      delay_mean_s: value
      delay_min_s: value
      duplicate_chance: value
      loss_chance: value
      made by: (delay_min_s=0.0002, delay_mean_s=0.0005, delay_max_s=0.1, loss_chance=0.0, duplicate_chance=0.0, reorder_chance=0.0,
        reorder_s=0.05)
      reorder_chance: value
      reorder_s: value
    MalformedHistory:
      file: value
      is a: [ValueError, Exception, BaseException]
      line: value
      made by: (problem, file='', line=0)
      problem: value
    Operation:
      DELETE: = 'delete'
      DELETE_MANY: = 'delete_many'
      GET: = 'get'
      GET_ENTRY: = 'get_entry'
      GET_MANY: = 'get_many'
      GET_ONE: = 'get_one'
      PUT: = 'put'
      PUT_MANY: = 'put_many'
      SCAN: = 'scan'
      is a: [str]
    OperationHistory:
      __len__: ()
      invoke: (process, f, key, value=None)
      lines: ()
      made by: (clock=...)
      operations: value
      parse: (lines, file='history')
      read: (path)
      write: (path)
    Outcome:
      FAILED: = 'failed'
      OK: = 'ok'
      PENDING: = 'pending'
      UNKNOWN: = 'unknown'
      is a: [str]
    Profile:
      CACHES: = 'caches'
      CALM: = 'calm'
      CHAOS: = 'chaos'
      CHURN: = 'churn'
      CLOCKS: = 'clocks'
      CONSENSUS: = 'consensus'
      EXPIRY: = 'expiry'
      NETWORK: = 'network'
      POWER: = 'power'
      WATCHES: = 'watches'
      is a: [str]
    Run:
      hash: value
      made by: (value, hash, time_s, steps)
      steps: value
      time_s: value
      value: value
    Scenario:
      addresses: value
      changes_every_s: value
      churn: value
      draw: (seed, profile=None, turn=None)
      epochs_every_s: value
      factor: value
      faults_from_start: value
      joiners: value
      made by: (seed, profile, nodes, factor, peers, settings, skews_ms, rates, start_s, faults_from_start, epochs_every_s,
        workload, plan, read_last=False, joiners=(), changes_every_s=0.0, churn=None, watched=False, racks=...)
      nodes: value
      peers: value
      plan: value
      profile: value
      racks: value
      rates: value
      read_last: value
      seed: value
      settings: value
      skews_ms: value
      start_s: value
      watched: value
      with_wrong_clock: ()
      workload: value
    SimClock:
      boottime: ()
      jump: (by_ms)
      made by: (trace, *, skew_ms=0, rate=1.0, offset_s=0.0)
      monotonic: ()
      offset_s: value
      origin: ()
      rate: value
      skew_ms: value
      sleep: (seconds)
      true_time: (when)
      wall_ms: ()
    SimCluster:
      absent: value
      boot: (name)
      check_topologies: ()
      check_ttl: (keys)
      client: (host, rng)
      client_host: (name, *, skew_ms=0, rate=1.0)
      client_settings: (host, rng)
      come_back: (name)
      converged: value
      declared_dead: value
      disks: value
      disks_lost: value
      exits: value
      false_deaths: value
      findings: value
      gone: value
      held: (key)
      hints: value
      idle_timeout_s: value
      index_idle_s: value
      left: value
      let_go: value
      lose: (name)
      lost: value
      made by: (sim, scenario)
      metrics: value
      network: value
      newest: ()
      on_start: value
      operators: value
      pace: value
      ping_interval_s: value
      present: value
      reclaimers: value
      repairs: value
      replacing: value
      running: value
      scan_yields: value
      scenario: value
      settling: value
      sim: value
      starts_failed: value
      still_lost: (newest)
      topologies: ()
      votes: value
      wait_all_alive: async (within_s=10.0)
      wait_converged: async (within_s=30.0)
      wait_equal: async (keys, within_s=30.0)
      wait_handed_off: async (within_s=30.0)
      wait_reclaimed: async (keys, within_s=60.0)
      wipe: (name)
      wiped: value
    SimDisk:
      append: (entry)
      checkpoints: value
      contents: ()
      crash: (*, power_loss=True)
      crashes_that_lost_data: value
      durable: (key)
      durable_meta: (name)
      durable_promise: (key)
      end: value
      end_hook: (power_loss)
      faults: value
      labels: value
      late: value
      made by: (name, rng, trace, hash_algorithm='md5', late=False)
      name: value
      on_meta: value
      on_purge: value
      open: (holder)
      read_delay_s: (keys)
      release: ()
      store: ()
      sync_delay_s: ()
      synced_to: (position)
      syncs: value
      unsynced: value
      writes: value
      yield_to_loop: async ()
      yields: value
    SimLoop:
      add_reader: (*args, **kwargs)
      add_signal_handler: (*args, **kwargs)
      add_writer: (*args, **kwargs)
      at: (when, action)
      bury: ()
      call_at: (when, callback, *args, context=None)
      call_exception_handler: (context)
      call_into: (process, context, callback, *args)
      call_later: (delay, callback, *args, context=None)
      call_soon: (callback, *args, context=None)
      call_soon_threadsafe: (callback, *args, context=None)
      connect_accepted_socket: (*args, **kwargs)
      connect_read_pipe: (*args, **kwargs)
      connect_write_pipe: (*args, **kwargs)
      create_connection: (*args, **kwargs)
      create_datagram_endpoint: (*args, **kwargs)
      create_server: (*args, **kwargs)
      create_task: (coro, *, name=None, context=None)
      create_unix_connection: (*args, **kwargs)
      create_unix_server: (*args, **kwargs)
      end: (process)
      fail: (error)
      failures: ()
      getaddrinfo: (*args, **kwargs)
      getnameinfo: (*args, **kwargs)
      made by: (rng, trace, *, limit_s, steps_max=50000000)
      now: value
      pause: (process)
      processes: value
      resume: (process)
      run_in_executor: (executor, func, *args)
      run_next: (callback, context)
      sendfile: (*args, **kwargs)
      slow_chance: value
      slow_s: value
      sock_accept: (*args, **kwargs)
      sock_connect: (*args, **kwargs)
      sock_recv: (*args, **kwargs)
      sock_sendall: (*args, **kwargs)
      start: (name, clock)
      start_tls: (*args, **kwargs)
      steps: value
      subprocess_exec: (*args, **kwargs)
      subprocess_shell: (*args, **kwargs)
      tasks: value
      time: ()
      trace: value
    SimNetwork:
      at: (when, action)
      attach: (host)
      bandwidth: value
      block: (pairs)
      blocked: value
      can_connect: value
      carry: (link, size, arrival, deliver)
      clog: (src, dst, for_s)
      cpu_of: (name)
      crash: (host, notice_after_s=None)
      cut: (link)
      delivered: value
      dialed: value
      dropped: value
      duplicated: value
      far: value
      faults: value
      heal: ()
      limit_bandwidth: (speeds)
      lost: value
      made by: (loop, rng)
      names: value
      now: ()
      partition: (group)
      partitions: value
      policy: value
      principals: value
      refuses: value
      reordered: value
      reports_progress: value
      trace: value
      unblock: (pairs)
      unheard: (link)
    SimStore:
      apply: async (batch)
      aside: async ()
      can_sync: value
      check_reserve: (growth, size)
      check_room: (growth)
      checkpoints: value
      cipher: value
      close: async ()
      compact: async ()
      count: async ()
      defers_writes: value
      disk_bytes: async ()
      expired: async (before_ms, limit)
      folder: value
      get: async (key)
      get_many: async (keys)
      get_meta: async (name)
      group_sync: value
      headers: (keys)
      keys_by_token: async (first, last, limit, after=None)
      list_keys: async (start, end, limit)
      list_tokens: async (first, last, limit, after=None)
      load_hints: async (start, limit)
      load_promises: async (start, limit)
      local: value
      made by: (disk)
      may_be_outdated: value
      must_sync: (records)
      name: value
      on_failed: (error)
      on_reopened: ()
      on_write: (batch)
      on_writes_lost: ()
      open: async ()
      pause: (seconds, done)
      persistent: value
      prefetcher: value
      prepare_atomic_write: (records)
      put_meta: async (name, value)
      read: (keys)
      read_tokens: async (first, last, limit, after, bytes_max, *, values)
      read_within: (keys, bytes_max)
      salvage: (key)
      save_hints: async (hints, gone, *, synced=False)
      scan: async (start, end, limit, bytes_max, *, reverse=False)
      scan_summaries: async (start, end, limit, bytes_max, *, reverse=False)
      scan_tokens: async (first, last, limit, after=None)
      sealing: ()
      set_aside: async (instead_of='')
      shortage: value
      stats: async ()
      stuck: ()
      summaries: (keys, bytes_max)
      surviving_keys: async (start, end, limit)
      sync: (done)
      tables: value
      tidy: async ()
      token_ordered: value
      write: (batch)
    SimTransport:
      allows_other_user: (address)
      call_for: (handler, callback)
      check_identity: async (timeout_s)
      connect: async (address, handler, timeout_s=3.0)
      crashed: value
      host: value
      identity: value
      idle_timeout_s: value
      links: value
      listen: async (address, handler)
      made by: (network, host, *, ping_interval_s=1.0, idle_timeout_s=5.0)
      network: value
      ping_interval_s: value
      resolve: async (address)
      signpost: value
      traffic: value
      trust: value
    Simulation:
      host: (name, *, skew_ms=0, rate=1.0, offset_s=0.0)
      hosts: value
      loop: value
      made by: (seed, loop, trace)
      now: value
      seed: value
      stream: (name)
      trace: value
    SimulationError:
      is a: [Exception, BaseException]
      made by: (*args)
    Trace:
      advance: (now, handles)
      close: ()
      counts: value
      hash: ()
      made by: (path=None)
      now: value
      record: (kind, text='')
      written: value
    Verdict:
      LINEARIZABLE: = 'linearizable'
      UNKNOWN: = 'unknown'
      VIOLATION: = 'violation'
      is a: [str]
    Workload:
      all_share: value
      batch_max: value
      clients: value
      counter_names: value
      counters: value
      deciders: value
      decides: value
      fresh_s: value
      keys: value
      large: value
      locking: value
      made by: (clients, workers, keys, weights, think_s, timeout_s, batch_max=2, page_size=1000, all_share=0.0, registers=0,
        counters=0, deciders=1, fresh_s=0.0, sets=0, locking=None, ttl_s=2592000.0, large=False)
      names: value
      page_size: value
      register_names: value
      registers: value
      set_names: value
      sets: value
      think_s: value
      timeout_s: value
      ttl_s: value
      weights: value
      workers: value
    check_history: (history)
    check_linearizability: (operations, *, limit=1000000, model=None)
    quiet_logs: ()
    run_simulation: (main, *, seed, limit_s=3600.0, steps_max=50000000, trace_path=None)
results:
  DeadJob: [id, body, key, tries, error, died_at, decoded, decode_error]
  Definition: [dims, metric, model, dropping, drop_id, emptied, exclusive, language]
  QueueStatus: [waiting, delayed, dead, done, oldest_s, idle, running, blocked, unchecked]
  RunningJob: [worker, seconds, tries, id, preview]
settings:
  dht.audit.keep_mb: {default: 1024, takes: ['4', '16777216']}
  dht.audit.level: {default: auto, takes: [auto, 'off', access, writes, all]}
  dht.audit.path: {default: '', takes: []}
  dht.cluster.bootstrap_nodes: {default: [], takes: []}
  dht.cluster.expected_nodes: {default: 0, takes: ['0', '1000']}
  dht.cluster.force_start_without: {default: [], takes: []}
  dht.cluster.name: {default: dht, takes: ['1', '64', .]}
  dht.cluster.replaces: {default: '', takes: []}
  dht.cluster.stay_out: {default: false, takes: ['true', 'false']}
  dht.expiry.finished_queue_ms: {default: 86400000, takes: ['0', '31622400000']}
  dht.expiry.parts_interval_ms: {default: 21600000, takes: ['1000', '604800000']}
  dht.expiry.sweep_interval_ms: {default: 1000, takes: ['10', '3600000']}
  dht.expiry.sweep_step: {default: 1000, takes: ['1', '100000']}
  dht.health.awareness_max: {default: 8, takes: ['0', '100']}
  dht.health.failure_threshold: {default: 2, takes: ['1', '100']}
  dht.health.gossip_interval_ms: {default: null, takes: ['10', '60000', auto]}
  dht.health.gossip_nodes: {default: 3, takes: ['0', '100']}
  dht.health.heartbeat_interval_ms: {default: null, takes: ['20', '600000', auto]}
  dht.health.indirect_probes: {default: 3, takes: ['0', '100']}
  dht.health.preset: {default: lan, takes: [local, lan, wan]}
  dht.health.probe_timeout_ms: {default: null, takes: ['10', '600000', auto]}
  dht.health.recovery_timeout_ms: {default: null, takes: ['20', '3600000', auto]}
  dht.health.retransmit_mult: {default: 4, takes: ['1', '100']}
  dht.health.suspicion_max_mult: {default: 6, takes: ['1', '100']}
  dht.health.suspicion_mult: {default: null, takes: ['1', '100', auto]}
  dht.health.sync_interval_ms: {default: null, takes: ['100', '3600000', auto]}
  dht.hints.age_max_s: {default: 10800, takes: ['1', '2592000']}
  dht.hints.bytes_max_mb: {default: 128, takes: ['0', '65536']}
  dht.hints.replay_bytes_per_s: {default: 16777216, takes: ['1024', '17179869184']}
  dht.migration.bytes_per_s: {default: 134217728, takes: ['1024', '17179869184']}
  dht.migration.eviction_timeout_ms: {default: 3600000, takes: ['0', '2592000000']}
  dht.migration.join_timeout_ms: {default: 300000, takes: ['1000', '86400000']}
  dht.network.connection_pool_size: {default: 2, takes: ['1', '64']}
  dht.network.drain_timeout_ms: {default: 10000, takes: ['0', '600000']}
  dht.network.host: {default: auto, takes: [auto]}
  dht.network.port: {default: 7000, takes: ['0', '65535']}
  dht.network.retry_count: {default: 3, takes: ['0', '10']}
  dht.network.reuse_port: {default: false, takes: ['true', 'false']}
  dht.network.timeout_ms: {default: 2000, takes: ['10', '600000']}
  dht.network.transport: {default: tcp, takes: [tcp, ucx]}
  dht.network.ucx_bytes_min: {default: 262144, takes: ['1', '17825792']}
  dht.network.unix_socket: {default: auto, takes: [auto]}
  dht.node.advertise: {default: '', takes: []}
  dht.node.id: {default: '', takes: ['128']}
  dht.node.numa: {default: '', takes: []}
  dht.node.per_host: {default: 1, takes: ['1', '64']}
  dht.node.rack: {default: '', takes: ['253', .]}
  dht.node.weight: {default: 1.0, takes: ['0.01', '100']}
  dht.node.zone: {default: '', takes: ['253', .]}
  dht.observability.export_spans: {default: false, takes: ['true', 'false']}
  dht.observability.log_file_mb: {default: 256, takes: ['0', '65536']}
  dht.observability.log_format: {default: auto, takes: [json, console, auto]}
  dht.observability.log_level: {default: info, takes: [debug, info, warning, error]}
  dht.observability.slow_request_ms: {default: 500, takes: ['0', '600000']}
  dht.reclaim.interval_ms: {default: 600000, takes: ['0', '86400000']}
  dht.reclaim.lag_ms: {default: 60000, takes: ['0', '86400000']}
  dht.reclaim.trust_unknown_locks: {default: false, takes: ['true', 'false']}
  dht.redis.allow_users: {default: [], takes: []}
  dht.redis.flush: {default: false, takes: ['true', 'false']}
  dht.redis.port: {default: 'off', takes: ['0', '65535', 'off']}
  dht.redis.unix_socket: {default: '', takes: []}
  dht.repair.build_keys_per_s: {default: 200000, takes: ['100', '10000000']}
  dht.repair.bytes_per_s: {default: 67108864, takes: ['1024', '17179869184']}
  dht.repair.interval_ms: {default: 20000, takes: ['0', '86400000']}
  dht.repair.scrub_bytes_per_s: {default: 1048576, takes: ['0', '17179869184']}
  dht.replication.factor: {default: 3, takes: ['1', '7']}
  dht.replication.read_consistency: {default: QUORUM, takes: [ONE, QUORUM, ALL, LINEARIZABLE]}
  dht.replication.write_consistency: {default: QUORUM, takes: [ONE, QUORUM, ALL, LINEARIZABLE]}
  dht.requests.dedup_entries: {default: 65536, takes: ['1', '16777216']}
  dht.requests.hedge_budget: {default: 0.05, takes: ['0', '1']}
  dht.requests.hedge_percentile: {default: 0.95, takes: ['0.5', '0.999']}
  dht.requests.pending_bytes_max_mb: {default: 256, takes: ['16', '65536']}
  dht.requests.queue_ms: {default: 500, takes: ['10', '60000']}
  dht.ring.hash_algorithm: {default: xxh3, takes: [md5, xxh3]}
  dht.ring.virtual_nodes: {default: 150, takes: ['1', '10000']}
  dht.search.memory_max_mb: {default: 1024, takes: ['1', '16777216']}
  dht.security.admit_owner: {default: true, takes: ['true', 'false']}
  dht.security.certs: {default: '', takes: []}
  dht.security.mode: {default: required, takes: [required, optional, 'off']}
  dht.security.names: {default: [], takes: []}
  dht.shared.prefixes: {default: [], takes: []}
  dht.shared.readers: {default: owner, takes: [owner, group, all]}
  dht.shared.size_mb: {default: 64, takes: ['1', '1048576']}
  dht.storage.backend: {default: rocksdb, takes: [memory, rocksdb, redis]}
  dht.storage.cache_size_mb: {default: 64, takes: ['8', '1048576']}
  dht.storage.key_file: {default: '', takes: []}
  dht.storage.lock_wait_ms: {default: 0, takes: ['0', '3600000']}
  dht.storage.memory_max_mb: {default: null, takes: ['16', '16777216', auto]}
  dht.storage.path: {default: './dht-data/{node_id}', takes: []}
  dht.storage.redis_url: {default: '', takes: []}
  dht.storage.snapshots_expected: {default: false, takes: ['true', 'false']}
  dht.storage.wal_sync: {default: group, takes: [group, interval, none]}
  dht.storage.wal_sync_interval_ms: {default: 100, takes: ['1', '60000']}
  dht.versions.max_clock_skew_ms: {default: 5000, takes: ['1', '3600000']}
