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
    made by: (*positional, **named)
    patience_s: value
    prefix: value
    ttl_seconds: value
agi.core.dht.integrations.fsspec:
  DHTFileSystem:
    created: (path)
    disconnect: ()
    end_transaction: ()
    loop: value
    made by: (*args, **kwargs)
    modified: (path)
    mv: (path1, path2, recursive=False, maxdepth=None, **options)
    open: (path, mode='rb', block_size=None, cache_options=None, compression=None, **options)
    protocol: value
    rmdir: (path)
    start_transaction: ()
    to_dict: (*, include_password=True)
    transaction: value
agi.core.dht.integrations.joblib:
  DHTStoreBackend:
    clear_location: (location)
    configure: (location, verbose=1, backend_options=None)
    create_location: (location)
    dump_item: (call_id, item, verbose=1)
    get_items: ()
    learn: (location, value)
    made by: ()
    object_exists: (location)
    write: (location, value)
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
    patience_s: value
    prefix: value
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
    made by: (*positional, **named)
    mdelete: (keys)
    mget: (keys)
    mset: (key_value_pairs)
    patience_s: value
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
    made by: (*positional, **named)
    patience_s: value
    prefix: value
    ttl_seconds: value
    update: (prompt, llm_string, return_val)
  DHTVectorStore:
    __aenter__: async ()
    __aexit__: async (*_)
    __enter__: ()
    __exit__: (*_)
    aadd_texts: async (texts, metadatas=None, *, ids=None, batch_size=None, **kwargs)
    add_embeddings: (embeddings, metadatas=None, *, ids=None, texts=None)
    add_texts: (texts, metadatas=None, *, ids=None, batch_size=None, **kwargs)
    adelete: async (ids=None, **kwargs)
    aget_by_ids: async (ids, /)
    as_retriever: (**kwargs)
    asimilarity_search: async (query, k=4, *, filter=None, **kwargs)
    asimilarity_search_with_score: async (query, k=4, *, filter=None, **kwargs)
    close: ()
    connect: (addresses=None, *, identity=None, **settings)
    default_prefix: value
    delete: (ids=None, **kwargs)
    delete_collection: ()
    embeddings: value
    from_texts: (texts, embedding, metadatas=None, *, ids=None, client=None, batch_size=None, **settings)
    get_by_filter: (filter=None, *, limit=None, after=None)
    get_by_ids: (ids, /)
    index_texts: ()
    made by: (client=None, *, embedding, prefix=None, model=None, language='')
    max_marginal_relevance_search: (query, k=4, fetch_k=20, lambda_mult=0.5, *, filter=None, **kwargs)
    max_marginal_relevance_search_by_vector: (embedding, k=4, fetch_k=20, lambda_mult=0.5, *, filter=None, **kwargs)
    patience_s: value
    prefix: value
    similarity_search: (query, k=4, *, filter=None, **kwargs)
    similarity_search_by_vector: (embedding, k=4, *, filter=None, **kwargs)
    similarity_search_by_vector_with_relevance_scores: (embedding, k=4, *, filter=None, **kwargs)
    similarity_search_with_score: (query, k=4, *, filter=None, **kwargs)
    similarity_search_with_score_by_vector: (embedding, k=4, *, filter=None, **kwargs)
agi.core.dht.integrations.langgraph:
  DHTNodeCache:
    __aenter__: async ()
    __aexit__: async (*_)
    __enter__: ()
    __exit__: (*_)
    aclear: async (namespaces=None)
    aget: async (keys)
    aset: async (pairs)
    clear: (namespaces=None)
    close: ()
    connect: (addresses=None, *, identity=None, **settings)
    default_prefix: value
    get: (keys)
    made by: (client=None, *, prefix=None, ttl_seconds=None, serde=None)
    patience_s: value
    prefix: value
    set: (pairs)
    ttl_seconds: value
  DHTSaver:
    __aenter__: async ()
    __aexit__: async (*_)
    __enter__: ()
    __exit__: (*_)
    acopy_thread: async (source_thread_id, target_thread_id)
    adelete_for_runs: async (run_ids)
    adelete_thread: async (thread_id)
    aget_delta_channel_history: async (*, config, channels)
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
    from_conn_string: (conn_string, *, pipeline=False, pool_config=None, **settings)
    get_delta_channel_history: (*, config, channels)
    get_next_version: (current, channel)
    get_tuple: (config)
    list: (config, *, filter=None, before=None, limit=None)
    made by: (client=None, *, prefix=None, ttl_seconds=None, serde=None)
    patience_s: value
    prefix: value
    prune: (thread_ids, *, strategy='keep_latest')
    put: (config, checkpoint, metadata, new_versions)
    put_writes: (config, writes, task_id, task_path='')
    setup: ()
    ttl_seconds: value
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
    embeddings: value
    from_conn_string: (conn_string, *, pipeline=False, pool_config=None, **settings)
    index_config: value
    index_texts: ()
    made by: (client=None, *, prefix=None, ttl=None, index=None, language='')
    patience_s: value
    prefix: value
    setup: ()
    start_ttl_sweeper: (sweep_interval_minutes=None)
    stop_ttl_sweeper: (timeout=None)
    supports_ttl: value
    sweep_ttl: ()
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
    made by: (client=None, session_id=None, *, prefix=None, ttl_seconds=None, session_settings=None)
    patience_s: value
    pop_item: async ()
    prefix: value
    session_id: value
    session_settings: value
    ttl_seconds: value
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
    patience_s: value
    prefix: value
    read_logs: (log_number_from)
    save_snapshot: (snapshot)
  DHTStorage:
    get_heartbeat_interval: ()
    get_heartbeat_stale_trial_callback: ()
    grace_period: value
    heartbeat_interval: value
    heartbeat_stale_trial_callback: value
    made by: (backend, *, heartbeat_interval=60, grace_period=None, heartbeat_stale_trial_callback=None, failed_trial_callback=None)
    record_heartbeat: (trial_id)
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
    made by: (*positional, **named)
    patience_s: value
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
    patience_s: value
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
    patience_s: value
    prefix: value
    set_state: (state, token=None)
  create: (params)
  get_handler: ()
