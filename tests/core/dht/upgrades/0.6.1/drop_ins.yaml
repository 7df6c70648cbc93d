agi.core.dht.integrations.claude_agent:
  DHTSessionStore:
    __aenter__: async ()
    __aexit__: async (*_)
    __enter__: ()
    __exit__: (*_)
    append: async (key, entries)
    close: ()
    connect: (addresses=None, *, identity=None, **settings)
    default_prefix: value
    delete: async (key)
    list_session_summaries: async (project_key)
    list_sessions: async (project_key)
    list_subkeys: async (key)
    load: async (key)
    made by: (*_, **settings)
    prefix: value
agi.core.dht.integrations.joblib:
  DHTStoreBackend:
    clear_location: (location)
    configure: (location, verbose=1, backend_options=None)
    create_location: (location)
    dump_item: (call_id, item, verbose=1)
    get_items: ()
    made by: ()
    object_exists: (location)
  Results:
    __aenter__: async ()
    __aexit__: async (*_)
    __enter__: ()
    __exit__: (*_)
    close: ()
    connect: (addresses=None, *, identity=None, **settings)
    default_prefix: value
    delete: (path)
    exists: (path)
    key: (path)
    made by: (*_, **settings)
    prefix: value
    read: (path)
    ttl_seconds: value
    write: (path, value)
  register: (cluster=None, *, identity=None, prefix=None, ttl_seconds=None)
agi.core.dht.integrations.keyvalue:
  DHTKeyValue:
    __aenter__: async ()
    __aexit__: async (*_)
    __enter__: ()
    __exit__: (*_)
    close: ()
    connect: (addresses=None, *, identity=None, **settings)
    default_prefix: value
    made by: (client=None, *, prefix=None, default_collection=None)
    prefix: value
  T: value
agi.core.dht.integrations.langchain:
  DHTByteStore:
    __aenter__: async ()
    __aexit__: async (*_)
    __enter__: ()
    __exit__: (*_)
    amdelete: async (keys)
    amget: async (keys)
    amset: async (key_value_pairs)
    ayield_keys: (*, prefix=None)
    close: ()
    connect: (addresses=None, *, identity=None, **settings)
    default_prefix: value
    made by: (*_, **settings)
    mdelete: (keys)
    mget: (keys)
    mset: (key_value_pairs)
    prefix: value
    ttl_seconds: value
    yield_keys: (*, prefix=None)
  DHTCache:
    __aenter__: async ()
    __aexit__: async (*_)
    __enter__: ()
    __exit__: (*_)
    aclear: async (**kwargs)
    alookup: async (prompt, llm_string)
    aupdate: async (prompt, llm_string, return_val)
    clear: (**kwargs)
    close: ()
    connect: (addresses=None, *, identity=None, **settings)
    default_prefix: value
    lookup: (prompt, llm_string)
    made by: (*_, **settings)
    prefix: value
    ttl_seconds: value
    update: (prompt, llm_string, return_val)
agi.core.dht.integrations.langgraph:
  DHTSaver:
    __aenter__: async ()
    __aexit__: async (*_)
    __enter__: ()
    __exit__: (*_)
    acopy_thread: async (source_thread_id, target_thread_id)
    adelete_for_runs: async (run_ids)
    adelete_thread: async (thread_id)
    aget_tuple: async (config)
    alist: (config, *, filter=None, before=None, limit=None)
    aprune: async (thread_ids, *, strategy='keep_latest')
    aput: async (config, checkpoint, metadata, new_versions)
    aput_writes: async (config, writes, task_id, task_path='')
    close: ()
    connect: (addresses=None, *, identity=None, **settings)
    copy_thread: (source_thread_id, target_thread_id)
    default_prefix: value
    delete_for_runs: (run_ids)
    delete_thread: (thread_id)
    get_next_version: (current, channel)
    get_tuple: (config)
    list: (config, *, filter=None, before=None, limit=None)
    made by: (client=None, *, prefix=None, serde=None)
    prefix: value
    prune: (thread_ids, *, strategy='keep_latest')
    put: (config, checkpoint, metadata, new_versions)
    put_writes: (config, writes, task_id, task_path='')
  DHTStore:
    __aenter__: async ()
    __aexit__: async (*_)
    __enter__: ()
    __exit__: (*_)
    abatch: async (ops)
    batch: (ops)
    close: ()
    connect: (addresses=None, *, identity=None, **settings)
    default_prefix: value
    made by: (client=None, *, prefix=None, ttl=None)
    prefix: value
    supports_ttl: value
    ttl_config: value
agi.core.dht.integrations.openai_agents:
  DHTSession:
    __aenter__: async ()
    __aexit__: async (*_)
    __enter__: ()
    __exit__: (*_)
    add_items: async (items)
    clear_session: async ()
    close: ()
    connect: (addresses=None, *, identity=None, **settings)
    default_prefix: value
    get_items: async (limit=None)
    made by: (client=None, session_id='', *, prefix=None, session_settings=None)
    pop_item: async ()
    prefix: value
    session_id: value
    session_settings: value
agi.core.dht.integrations.optuna:
  DHTJournalBackend:
    __aenter__: async ()
    __aexit__: async (*_)
    __enter__: ()
    __exit__: (*_)
    append_logs: (logs)
    close: ()
    connect: (addresses=None, *, identity=None, **settings)
    default_prefix: value
    load_snapshot: ()
    made by: (client=None, *, prefix=None)
    prefix: value
    read_logs: (log_number_from)
    save_snapshot: (snapshot)
  T: value
agi.core.dht.integrations.parsl:
  DHTMemoizer:
    __aenter__: async ()
    __aexit__: async (*_)
    __enter__: ()
    __exit__: (*_)
    check_memo: (task)
    close: ()
    connect: (addresses=None, *, identity=None, **settings)
    default_prefix: value
    made by: (*_, **settings)
    prefix: value
    start: (*, run_dir, config_run_dir='')
    ttl_seconds: value
    update_memo_exception: (task, e)
    update_memo_result: (task, r)
agi.core.dht.integrations.pydantic_ai:
  DHTConcurrencyLimiter:
    __aenter__: async ()
    __aexit__: async (*_)
    __enter__: ()
    __exit__: (*_)
    acquire: async (source)
    close: ()
    connect: (addresses=None, *, identity=None, **settings)
    default_prefix: value
    made by: (client=None, *, max_running, lease=10.0, prefix=None)
    max_running: value
    prefix: value
    release: ()
agi.core.dht.integrations.torchrun:
  AgentStore:
    add: (key, amount)
    append: (key, value)
    check: (keys)
    compare_set: (key, expected, desired)
    deleteKey: (key)
    delete_key: (key)
    get: (key)
    has_extended_api: ()
    made by: (reach, prefix)
    multi_get: (keys)
    multi_set: (keys, values)
    set: (key, value)
    wait: (keys, timeout=None)
  DHTRendezvousBackend:
    __aenter__: async ()
    __aexit__: async (*_)
    __enter__: ()
    __exit__: (*_)
    close: ()
    connect: (addresses=None, *, identity=None, **settings)
    default_prefix: value
    get_state: ()
    made by: (client=None, *, run_id, state_ttl=60.0, prefix=None)
    name: value
    prefix: value
    set_state: (state, token=None)
  T: value
  create: (params)
  get_handler: ()
