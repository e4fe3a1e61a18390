openapi: 3.1.0
info:
  title: kvd
  version: "1"
  description: |
    The kvd HTTP API is served on the HTTP port of every node (--listen-http). Any node can handle any request.

    Authenticate with a client certificate, a bearer token ("Authorization: Bearer TOKEN"), or a token as the basic auth
    password ("curl -u :TOKEN"). Responses are JSON, except for raw values. Percent-encode keys once, and pass keys and
    lock names that cannot appear in a path as ?key=. Every request accepts ?timeout= (default 10 seconds, maximum 5 minutes).
    A parameter, condition or body that an operation does not support is rejected with 400. The query parameter "job" can
    also be spelled "name".

    A response has a value in value_base64, and in text too if it is UTF-8. With the header "Prefer: value-once", it has only
    the shorter of these two fields, even where a schema below requires the other.

    Every write accepts an Idempotency-Key header, which makes it safe to retry on any node for up to 10 minutes. The
    manual's page "Other languages" lists the exceptions.
servers: [{url: /v1}]
security: [{token: []}, {}]
paths:
  /keys/{key}:
    parameters: [{$ref: "#/components/parameters/key"}, {$ref: "#/components/parameters/timeout"}]
    get:
      operationId: getKey
      summary: Get a key
      description: |
        Returns the raw value, with the key's revision as the ETag. With "Accept: application/json", returns a KeyValue.
      parameters:
        - {$ref: "#/components/parameters/revision"}
        - {$ref: "#/components/parameters/as-of"}
        - {$ref: "#/components/parameters/stale"}
        - {$ref: "#/components/parameters/if-none-match"}
      responses:
        "200":
          description: The value
          headers: {ETag: {schema: {type: string}, description: The key's revision in quotes}}
          content:
            application/json: {schema: {$ref: "#/components/schemas/KeyValue"}}
            text/plain: {schema: {type: string}}
            application/octet-stream: {schema: {type: string, format: binary}}
        "304": {description: The key's revision matches If-None-Match}
        default: {$ref: "#/components/responses/error"}
    put:
      operationId: putKey
      summary: Put a key
      description: |
        The request body is the value. Use "If-Match: REVISION" for compare-and-swap, "If-Match: *" to require that the key
        exists, or "If-None-Match: *" to require that it does not. A failed condition returns 412.
      parameters:
        - {name: ttl, in: query, schema: {type: string}, description: Deletes the key after this duration, example: 30s}
        - {name: keep_ttl, in: query, schema: {type: boolean}, description: Keeps the key's current TTL or lease}
        - {name: lease, in: query, schema: {type: string}, description: Attaches the key to this lease}
        - {$ref: "#/components/parameters/fence"}
        - {$ref: "#/components/parameters/prev"}
        - {$ref: "#/components/parameters/if-match"}
        - {$ref: "#/components/parameters/if-none-match"}
        - {$ref: "#/components/parameters/idempotency-key"}
      requestBody: {content: {application/octet-stream: {schema: {type: string, format: binary}, example: "42"}}}
      responses:
        "200":
          description: The revision of the write
          headers: {ETag: {schema: {type: string}, description: The revision in quotes}}
          content: {application/json: {schema: {$ref: "#/components/schemas/Written"}}}
        default: {$ref: "#/components/responses/error"}
    patch:
      operationId: changeTTL
      summary: Set or remove the TTL of a key
      description: The key keeps its value and gets a new revision. A missing key returns 404.
      parameters:
        - {name: ttl, in: query, required: true, schema: {type: string}, description: 'The new TTL, or "none" to remove it', example: 30s}
        - {$ref: "#/components/parameters/prev"}
        - {$ref: "#/components/parameters/if-match"}
        - {$ref: "#/components/parameters/fence"}
        - {$ref: "#/components/parameters/idempotency-key"}
      responses:
        "200":
          description: The revision of the write
          headers: {ETag: {schema: {type: string}, description: The revision in quotes}}
          content: {application/json: {schema: {$ref: "#/components/schemas/Written"}}}
        default: {$ref: "#/components/responses/error"}
    delete:
      operationId: deleteKey
      summary: Delete a key
      description: 'Deleting a missing key succeeds unless "If-Match: *" is set. "If-Match: REVISION" deletes the key only if its revision matches.'
      parameters:
        - {$ref: "#/components/parameters/fence"}
        - {$ref: "#/components/parameters/prev"}
        - {$ref: "#/components/parameters/if-match"}
        - {$ref: "#/components/parameters/idempotency-key"}
      responses:
        "200": {description: The number of deleted keys, content: {application/json: {schema: {$ref: "#/components/schemas/Written"}}}}
        default: {$ref: "#/components/responses/error"}
    post:
      operationId: addToKey
      summary: Atomically increment a counter
      parameters:
        - {name: add, in: query, required: true, schema: {type: integer, format: int64}, description: The amount to add, example: 5}
        - {name: min, in: query, schema: {type: integer, format: int64}, description: Fails with out_of_bounds if the sum would be lower, example: 0}
        - {name: max, in: query, schema: {type: integer, format: int64}, description: Fails with out_of_bounds if the sum would be higher, example: 100}
        - {name: ttl, in: query, schema: {type: string}, description: Deletes the key after this duration if this request creates it, example: 60s}
        - {name: ensure_ttl, in: query, schema: {type: string}, description: "Like ttl, but also applies to an existing key without a TTL or lease", example: 60s}
        - {$ref: "#/components/parameters/fence"}
        - {$ref: "#/components/parameters/idempotency-key"}
      responses:
        "200": {description: The new value, content: {application/json: {schema: {$ref: "#/components/schemas/Number"}}}}
        default: {$ref: "#/components/responses/error"}
  /keys:
    parameters: [{$ref: "#/components/parameters/timeout"}]
    get:
      operationId: listKeys
      summary: List keys in order
      description: Reserved keys, such as queue messages, are listed only by a range inside their prefix.
      parameters:
        - {$ref: "#/components/parameters/prefix"}
        - {$ref: "#/components/parameters/start"}
        - {$ref: "#/components/parameters/end"}
        - {$ref: "#/components/parameters/revision"}
        - {$ref: "#/components/parameters/as-of"}
        - {$ref: "#/components/parameters/stale"}
        - {$ref: "#/components/parameters/limit"}
        - {name: token, in: query, schema: {type: string}, description: The next_token from the previous page}
        - {name: reverse, in: query, schema: {type: boolean}, description: Returns keys in descending order}
        - {name: keys_only, in: query, schema: {type: boolean}, description: Omits the values}
        - {name: count_only, in: query, schema: {type: boolean}, description: Returns only the number of keys}
        - {name: folders, in: query, schema: {type: boolean}, description: Groups keys into directories at the first slash after the prefix}
        - {name: contains, in: query, schema: {type: string}, description: Returns the keys whose names contain this substring. Each request scans for about one second}
        - {name: internal, in: query, schema: {type: boolean}, description: "With contains, also searches the reserved keys"}
      responses:
        "200":
          description: A page of keys, or a list of names if folders or contains is set
          content: {application/json: {schema: {anyOf: [{$ref: "#/components/schemas/Page"}, {$ref: "#/components/schemas/Folder"}, {$ref: "#/components/schemas/Matches"}]}}}
        default: {$ref: "#/components/responses/error"}
    delete:
      operationId: deleteKeys
      summary: Delete a range of keys
      description: |
        Up to 10,000 keys per shard are deleted atomically. Reserved keys, such as queue messages, are deleted only by a range
        inside their prefix, or by all. An empty prefix, start or end is rejected.
      parameters:
        - {$ref: "#/components/parameters/prefix"}
        - {$ref: "#/components/parameters/start"}
        - {$ref: "#/components/parameters/end"}
        - {name: all, in: query, schema: {type: boolean}, description: Deletes all keys}
        - {$ref: "#/components/parameters/fence"}
        - {$ref: "#/components/parameters/idempotency-key"}
      responses:
        "200": {description: The number of deleted keys, content: {application/json: {schema: {$ref: "#/components/schemas/Written"}}}}
        default: {$ref: "#/components/responses/error"}
  /usage:
    parameters: [{$ref: "#/components/parameters/timeout"}]
    get:
      operationId: getUsage
      summary: List a directory with key counts and sizes
      description: |
        Scans for up to 3 seconds. Entries that the scan does not reach have no usage. The size of a directory with more than
        5,000 keys or 4 MiB is extrapolated from its first keys.
      parameters:
        - {$ref: "#/components/parameters/prefix"}
        - {$ref: "#/components/parameters/limit"}
        - {name: token, in: query, schema: {type: string}, description: The next_token from the previous page}
      responses:
        "200": {description: A page of keys and directories, content: {application/json: {schema: {$ref: "#/components/schemas/Folder"}}}}
        default: {$ref: "#/components/responses/error"}
  /history/{key}:
    parameters: [{$ref: "#/components/parameters/key"}, {$ref: "#/components/parameters/timeout"}]
    get:
      operationId: getHistory
      summary: List the versions of a key, newest first
      parameters: [{$ref: "#/components/parameters/limit"}, {name: token, in: query, schema: {type: string}, description: The next_token from the previous page}]
      responses:
        "200": {description: The versions that have not been compacted, content: {application/json: {schema: {$ref: "#/components/schemas/History"}}}}
        default: {$ref: "#/components/responses/error"}
  /watch:
    parameters: [{$ref: "#/components/parameters/timeout"}]
    get:
      operationId: watch
      summary: Watch keys for changes
      description: |
        Streams server-sent events (put, delete, progress, end and error) with JSON payloads. The event ID is a revision up to
        which all changes have been sent. To resume without gaps, send it as "Last-Event-ID", as browsers do when they reconnect.
        With "until", the stream closes after an event of the type "end". The response header "Watch-Until" then has the last
        revision: send it as "until" when you reconnect.
      parameters:
        - {name: key, in: query, schema: {type: string}, description: Watches a single key}
        - {$ref: "#/components/parameters/prefix"}
        - {$ref: "#/components/parameters/start"}
        - {$ref: "#/components/parameters/end"}
        - {name: revision, in: query, schema: {type: integer, format: int64}, description: The revision to start from (inclusive)}
        - {name: since, in: query, schema: {type: string}, description: "The revision, timestamp or age to start from (inclusive)", example: 5m}
        - {name: until, in: query, schema: {type: string}, description: "The revision, timestamp or age to end at (inclusive), or now", example: now}
        - {name: initial, in: query, schema: {type: boolean}, description: Sends the existing keys first}
        - {$ref: "#/components/parameters/prev"}
        - {$ref: "#/components/parameters/last-event-id"}
      responses:
        "200": {description: A stream of events, content: {text/event-stream: {schema: {$ref: "#/components/schemas/Event"}}}}
        default: {$ref: "#/components/responses/error"}
  /txn:
    parameters: [{$ref: "#/components/parameters/timeout"}]
    post:
      operationId: executeTxn
      summary: Execute a transaction
      description: The keys can be on any shards.
      parameters:
        - {name: latch, in: query, schema: {type: string}, description: Uses and releases this latch}
        - {$ref: "#/components/parameters/fence"}
        - {$ref: "#/components/parameters/idempotency-key"}
      requestBody:
        required: true
        content:
          application/json:
            schema: {$ref: "#/components/schemas/Txn"}
            example: {if: [{key: "{a}x", version: 0}], then: [{put: {key: "{a}x", value: "1"}}], else: [{get: {key: "{a}x"}}]}
      responses:
        "200": {description: "Which branch was executed, and the result of each operation", content: {application/json: {schema: {$ref: "#/components/schemas/TxnResult"}}}}
        default: {$ref: "#/components/responses/error"}
  /txn-batch:
    parameters: [{$ref: "#/components/parameters/timeout"}]
    post:
      operationId: executeTxnBatch
      summary: Execute independent transactions
      description: |
        Carries up to 128 requests for POST /txn, in at most 256 KiB. They run concurrently, and each succeeds or fails by itself.
        They cannot have get, range or prev. To retry one, send its body to POST /txn with the same key and fences.
      requestBody:
        required: true
        content:
          application/json:
            schema: {$ref: "#/components/schemas/TxnBatch"}
            example: {txns: [{body: '{"then": [{"put": {"key": "a", "value": "1"}}]}'}]}
      responses:
        "200": {description: "A line for each transaction, as soon as it has finished", content: {application/x-ndjson: {schema: {$ref: "#/components/schemas/BatchedResponse"}}}}
        default: {$ref: "#/components/responses/error"}
  /idempotency-keys:
    parameters: [{$ref: "#/components/parameters/timeout"}]
    post:
      operationId: issueIdempotencyKey
      summary: Get an idempotency key
      description: |
        Returns a key for one write by the same user, which then needs no extra commit. The final response to that write has the
        key for the next one in the header Next-Idempotency-Key.
      parameters: [{$ref: "#/components/parameters/idempotency-key"}]
      responses: {"200": {description: The key, content: {application/json: {schema: {$ref: "#/components/schemas/IssuedKey"}}}}, default: {$ref: "#/components/responses/error"}}
  /conflicts:
    parameters: [{$ref: "#/components/parameters/timeout"}]
    post:
      operationId: findConflict
      summary: Find a key on which a transaction has conflicted
      description: |
        The body is a transaction whose comparisons have failed. It is not executed. The response names a key that fails one of
        them now, and is empty if there is none. Comparisons of values are not checked.
      parameters: [{$ref: "#/components/parameters/idempotency-key"}]
      requestBody:
        required: true
        content:
          application/json:
            schema: {$ref: "#/components/schemas/Txn"}
            example: {if: [{key: "{a}x", mod_revision: 1}]}
      responses: {"200": {description: The key, content: {application/json: {schema: {$ref: "#/components/schemas/Conflict"}}}}, default: {$ref: "#/components/responses/error"}}
  /latches:
    parameters: [{$ref: "#/components/parameters/timeout"}]
    post:
      operationId: acquireLatch
      summary: Wait for a turn on contended keys
      description: |
        The body is a transaction whose comparisons have failed. It is not executed. The latch delays other writers of its keys
        while you read them again and commit with ?latch=. A latch can be lost, so keep the comparisons. Each request acquires a
        new latch, even with the same Idempotency-Key. If a latch ahead expires, the response is a 307 redirect with the reason
        dismissed. Follow it to keep your place.
      parameters:
        - {name: expected, in: query, schema: {type: string}, description: "How long the last attempt took. The latch lasts four times as long, within 0.5 to 4 seconds", example: 40ms}
        - {name: since, in: query, schema: {type: integer, format: int64}, description: "The age of the request, from a redirect. Older requests are served first"}
        - {$ref: "#/components/parameters/idempotency-key"}
      requestBody:
        required: true
        content:
          application/json:
            schema: {$ref: "#/components/schemas/Txn"}
            example: {if: [{key: "{a}x", version: 0}], then: [{put: {key: "{a}x", value: "1"}}]}
      responses: {"200": {description: The latch, content: {application/json: {schema: {$ref: "#/components/schemas/Latch"}}}}, default: {$ref: "#/components/responses/error"}}
  /latches/{id}:
    parameters: [{$ref: "#/components/parameters/id"}, {$ref: "#/components/parameters/timeout"}]
    delete:
      operationId: releaseLatch
      summary: Release a latch without a transaction
      parameters: [{$ref: "#/components/parameters/idempotency-key"}]
      responses: {"200": {description: The latch, content: {application/json: {schema: {$ref: "#/components/schemas/Latch"}}}}, default: {$ref: "#/components/responses/error"}}
  /leases:
    parameters: [{$ref: "#/components/parameters/timeout"}]
    get:
      operationId: listLeases
      summary: List leases
      description: |
        Returns a page of leases in ID order. Without contains, limit and token, it streams all leases, and the timeout applies to each
        1,000 of them. If that fails midway, the JSON is incomplete.
      parameters:
        - {name: contains, in: query, schema: {type: string}, description: "Selects the leases with this text in their ID, or in a key or lock that getLease lists, ignoring case. A page examines at most 1,000 leases, so it may be empty although more follow"}
        - {name: limit, in: query, schema: {type: integer, format: int64, maximum: 10000}, description: The maximum number of leases in the page. With a token it defaults to 1000}
        - {name: token, in: query, schema: {type: string}, description: The next_token from the previous page}
      responses: {"200": {description: The leases, content: {application/json: {schema: {$ref: "#/components/schemas/Leases"}}}}, default: {$ref: "#/components/responses/error"}}
    post:
      operationId: grantLease
      summary: Grant a lease
      parameters:
        - {name: ttl, in: query, required: true, schema: {type: string}, description: The time to live, example: 30s}
        - {name: lock, in: query, schema: {type: string}, description: "Allows the lease to hold the lock with this name, and locks with the same {tag}"}
        - {$ref: "#/components/parameters/idempotency-key"}
      responses: {"200": {description: The lease ID and TTL, content: {application/json: {schema: {$ref: "#/components/schemas/Lease"}}}}, default: {$ref: "#/components/responses/error"}}
  /leases/{id}:
    parameters: [{$ref: "#/components/parameters/id"}, {$ref: "#/components/parameters/timeout"}]
    get:
      operationId: getLease
      summary: Get a lease with its keys and locks
      parameters: [{name: token, in: query, schema: {type: string}, description: "The next_token of the previous response, to continue its keys and locks"}]
      responses: {"200": {description: The lease, content: {application/json: {schema: {$ref: "#/components/schemas/LeaseDetails"}}}}, default: {$ref: "#/components/responses/error"}}
    post:
      operationId: renewLease
      summary: Renew a lease
      description: A renewal is safe to retry, so an Idempotency-Key is accepted but not recorded.
      parameters: [{$ref: "#/components/parameters/idempotency-key"}]
      responses: {"200": {description: The lease ID and TTL, content: {application/json: {schema: {$ref: "#/components/schemas/Lease"}}}}, default: {$ref: "#/components/responses/error"}}
    delete:
      operationId: revokeLease
      summary: Revoke a lease and delete its keys
      parameters: [{$ref: "#/components/parameters/idempotency-key"}]
      responses: {"200": {description: The ID of the revoked lease, content: {application/json: {schema: {$ref: "#/components/schemas/Revoked"}}}}, default: {$ref: "#/components/responses/error"}}
  /locks:
    parameters: [{$ref: "#/components/parameters/timeout"}]
    get:
      operationId: listLocks
      summary: List held locks
      responses: {"200": {description: Locks with their holders, content: {application/json: {schema: {$ref: "#/components/schemas/Locks"}}}}, default: {$ref: "#/components/responses/error"}}
  /locks/{name}:
    parameters: [{name: name, in: path, required: true, schema: {type: string}, example: nightly-report}, {$ref: "#/components/parameters/timeout"}]
    get:
      operationId: getLock
      summary: Get the holders and waiters of a lock
      description: To observe a leader, pass holder and wait. The response then comes when the first holder changes, or the wait ends.
      parameters:
        - {name: after, in: query, schema: {type: integer, format: int64}, description: "Skips the tickets up to this fencing token, to continue a queue that was cut"}
        - {name: holder, in: query, schema: {type: integer, format: int64}, description: "The fencing token of the last known holder, or 0 for none"}
        - {name: wait, in: query, schema: {type: string}, description: How long to wait for another holder. Must be less than 5m}
      responses: {"200": {description: The lock, content: {application/json: {schema: {$ref: "#/components/schemas/Lock"}}}}, default: {$ref: "#/components/responses/error"}}
    post:
      operationId: acquireLock
      summary: Acquire or renew a lock
      description: |
        Returns a fencing token. Writes with ?fence=NAME=TOKEN are rejected once the holder has lost the lock. A retry with the
        same Idempotency-Key returns the grant only while the lock is still held, and otherwise 404 or 409.

        With token and lease, it renews an earlier request, and needs no Idempotency-Key. A request that is still queued keeps
        its place, even if the wait ends. One that was released, evicted or has expired gets 404 or 409.
      parameters:
        - {name: lease, in: query, schema: {type: string}, description: "The lease that holds the lock. It must have been granted with lock=NAME"}
        - {name: ttl, in: query, schema: {type: string}, description: "Grants a new lease for this lock, instead of using an existing one", example: 30s}
        - {name: wait, in: query, schema: {type: string}, description: "How long to wait for the lock. By default, the request fails immediately if the lock is held"}
        - {name: owner, in: query, schema: {type: string}, description: The holder name shown to other clients. A wait with the same lease and owner resumes the earlier request}
        - {name: shared, in: query, schema: {type: boolean}, description: Acquires the lock in shared mode}
        - {name: enqueue, in: query, schema: {type: boolean}, description: "If the lock is held, joins its queue and returns 202 immediately. Mutually exclusive with wait"}
        - {name: token, in: query, schema: {type: integer, format: int64}, description: "Renews the request with this fencing token. Requires lease, and excludes ttl, owner, shared and enqueue"}
        - {$ref: "#/components/parameters/idempotency-key"}
        - {$ref: "#/components/parameters/idempotency-retry"}
      responses:
        "200": {description: The fencing token and the lease ID, content: {application/json: {schema: {$ref: "#/components/schemas/Granted"}}}}
        "202": {description: "With enqueue or token: the request is queued, and does not hold the lock yet", content: {application/json: {schema: {$ref: "#/components/schemas/Granted"}}}}
        default: {$ref: "#/components/responses/error"}
    delete:
      operationId: releaseLock
      summary: Release a lock, or leave its queue
      parameters:
        - {name: token, in: query, required: true, schema: {type: integer, format: int64}, description: The fencing token}
        - {$ref: "#/components/parameters/idempotency-key"}
      responses: {"200": {description: The lock was released, content: {application/json: {schema: {$ref: "#/components/schemas/Released"}}}}, default: {$ref: "#/components/responses/error"}}
  /queues:
    parameters: [{$ref: "#/components/parameters/timeout"}]
    get:
      operationId: listQueues
      summary: List non-empty queues
      description: A page can be short or empty, and still have a next_token. With contains or sort, each request examines all queues.
      parameters:
        - {name: prefix, in: query, schema: {type: string}, description: Selects the queues whose names begin with this}
        - {name: limit, in: query, schema: {type: integer, format: int64, default: 50, maximum: 1000}, description: The maximum number of queues}
        - {name: token, in: query, schema: {type: string}, description: The next_token from the previous page}
        - {name: contains, in: query, schema: {type: string}, description: "Selects the queues whose names contain this, in any case"}
        - {name: sort, in: query, schema: {type: string}, description: "The field of a queue to sort by, with a - before it to descend", example: -dead}
      responses: {"200": {description: Queues and their message counts, content: {application/json: {schema: {$ref: "#/components/schemas/Queues"}}}}, default: {$ref: "#/components/responses/error"}}
  /queues/{name}:
    parameters: [{$ref: "#/components/parameters/queue"}, {$ref: "#/components/parameters/timeout"}]
    get:
      operationId: getQueue
      summary: Get the depth and status of a queue
      responses: {"200": {description: "The number of pending, in-flight and dead-lettered messages", content: {application/json: {schema: {$ref: "#/components/schemas/Depth"}}}}, default: {$ref: "#/components/responses/error"}}
    post:
      operationId: pushMessage
      summary: Enqueue a message
      description: The body is the message.
      requestBody: {content: {application/octet-stream: {schema: {type: string, format: binary}, example: resize 7.png}}}
      parameters:
        - {name: priority, in: query, schema: {type: integer, format: int64, minimum: 0, maximum: 9}, description: "By default, a replaced job keeps its priority, and a new one has 0"}
        - {$ref: "#/components/parameters/delay"}
        - {name: at, in: query, schema: {type: string}, description: "When the message is due (RFC 3339), instead of a delay. A past time means now"}
        - {name: job, in: query, schema: {type: string}, description: "A name for the job. While a job of that name is waiting, delayed or taken, the push does nothing"}
        - {name: replace, in: query, schema: {type: boolean}, description: "Replace the job that has the name, unless a consumer has it"}
        - {$ref: "#/components/parameters/fence"}
        - {$ref: "#/components/parameters/idempotency-key"}
      responses: {"200": {description: Whether the message was enqueued, content: {application/json: {schema: {$ref: "#/components/schemas/Pushed"}}}}, default: {$ref: "#/components/responses/error"}}
  /queues/{name}/waiting:
    parameters: [{$ref: "#/components/parameters/queue"}, {$ref: "#/components/parameters/timeout"}]
    get:
      operationId: listWaitingMessages
      summary: List pending messages in delivery order
      parameters: [{$ref: "#/components/parameters/limit"}, {name: token, in: query, schema: {type: string}, description: The next_token from the previous page}, {$ref: "#/components/parameters/messageFilter"}, {$ref: "#/components/parameters/preview"}]
      responses: {"200": {description: The messages, content: {application/json: {schema: {$ref: "#/components/schemas/Messages"}}}}, default: {$ref: "#/components/responses/error"}}
  /queues/{name}/delayed:
    parameters: [{$ref: "#/components/parameters/queue"}, {$ref: "#/components/parameters/timeout"}]
    get:
      operationId: listDelayedMessages
      summary: List delayed messages by due time
      parameters: [{$ref: "#/components/parameters/limit"}, {name: token, in: query, schema: {type: string}, description: The next_token from the previous page}, {$ref: "#/components/parameters/messageFilter"}, {$ref: "#/components/parameters/preview"}]
      responses: {"200": {description: The messages, content: {application/json: {schema: {$ref: "#/components/schemas/Messages"}}}}, default: {$ref: "#/components/responses/error"}}
  /queues/{name}/taken:
    parameters: [{$ref: "#/components/parameters/queue"}, {$ref: "#/components/parameters/timeout"}]
    get:
      operationId: listTakenMessages
      summary: List messages that were delivered but not acknowledged
      parameters: [{$ref: "#/components/parameters/limit"}, {name: token, in: query, schema: {type: string}, description: The next_token from the previous page}, {$ref: "#/components/parameters/messageFilter"}, {$ref: "#/components/parameters/preview"}]
      responses: {"200": {description: The messages, content: {application/json: {schema: {$ref: "#/components/schemas/Messages"}}}}, default: {$ref: "#/components/responses/error"}}
  /queues/{name}/dead:
    parameters: [{$ref: "#/components/parameters/queue"}, {$ref: "#/components/parameters/timeout"}]
    get:
      operationId: listDeadLetters
      summary: List dead-lettered messages
      parameters: [{$ref: "#/components/parameters/limit"}, {name: token, in: query, schema: {type: string}, description: The next_token from the previous page}, {$ref: "#/components/parameters/messageFilter"}, {$ref: "#/components/parameters/preview"}]
      responses: {"200": {description: The messages, content: {application/json: {schema: {$ref: "#/components/schemas/Messages"}}}}, default: {$ref: "#/components/responses/error"}}
  /queues/{name}/messages/{id}:
    parameters: [{$ref: "#/components/parameters/queue"}, {$ref: "#/components/parameters/id"}, {$ref: "#/components/parameters/timeout"}]
    get:
      operationId: getMessage
      summary: Get a message in any state
      description: Takes the push_id of a message, or any ID that it has had. Fails with 404 if the message is gone.
      parameters: [{$ref: "#/components/parameters/preview"}]
      responses: {"200": {description: The message and its state, content: {application/json: {schema: {$ref: "#/components/schemas/FoundMessage"}}}}, default: {$ref: "#/components/responses/error"}}
  /queues/{name}/dead/retry:
    parameters: [{$ref: "#/components/parameters/queue"}, {$ref: "#/components/parameters/timeout"}]
    post:
      operationId: retryDeadLetters
      summary: Requeue many dead letters
      description: A letter stays if another job has its name. The request is not atomic, so retry it after an error.
      requestBody: {required: true, content: {application/json: {schema: {$ref: "#/components/schemas/DeadSet"}, example: {all: true}}}}
      parameters: [{$ref: "#/components/parameters/fence"}, {$ref: "#/components/parameters/idempotency-key"}]
      responses: {"200": {description: The number of dead letters, content: {application/json: {schema: {$ref: "#/components/schemas/EndedDeadLetters"}}}}, default: {$ref: "#/components/responses/error"}}
  /queues/{name}/dead/drop:
    parameters: [{$ref: "#/components/parameters/queue"}, {$ref: "#/components/parameters/timeout"}]
    post:
      operationId: dropDeadLetters
      summary: Delete many dead letters
      description: The request is not atomic, so retry it after an error.
      requestBody: {required: true, content: {application/json: {schema: {$ref: "#/components/schemas/DeadSet"}, example: {all: true}}}}
      parameters: [{$ref: "#/components/parameters/fence"}, {$ref: "#/components/parameters/idempotency-key"}]
      responses: {"200": {description: The number of dead letters, content: {application/json: {schema: {$ref: "#/components/schemas/EndedDeadLetters"}}}}, default: {$ref: "#/components/responses/error"}}
  /queues/{name}/dead/{id}:
    parameters: [{$ref: "#/components/parameters/queue"}, {$ref: "#/components/parameters/id"}, {$ref: "#/components/parameters/timeout"}]
    delete:
      operationId: dropDeadLetter
      summary: Delete a dead letter
      parameters: [{$ref: "#/components/parameters/fence"}, {$ref: "#/components/parameters/idempotency-key"}]
      responses: {"200": {description: The message ID, content: {application/json: {schema: {$ref: "#/components/schemas/MessageID"}}}}, default: {$ref: "#/components/responses/error"}}
  /queues/{name}/dead/{id}/retry:
    parameters: [{$ref: "#/components/parameters/queue"}, {$ref: "#/components/parameters/id"}, {$ref: "#/components/parameters/timeout"}]
    post:
      operationId: retryDeadLetter
      summary: Requeue a dead letter and reset its attempt count
      description: Fails with 409 name_in_use if another job has its name.
      parameters: [{$ref: "#/components/parameters/fence"}, {$ref: "#/components/parameters/idempotency-key"}]
      responses: {"200": {description: The message ID, content: {application/json: {schema: {$ref: "#/components/schemas/MessageID"}}}}, default: {$ref: "#/components/responses/error"}}
  /queues/{name}/purge:
    parameters: [{$ref: "#/components/parameters/queue"}, {$ref: "#/components/parameters/timeout"}]
    post:
      operationId: purgeQueue
      summary: Delete all messages of a queue
      description: This includes delayed, taken and dead messages. It is not atomic, so retry it after an error. Without a timeout, it takes as long as the queue needs.
      parameters:
        - {$ref: "#/components/parameters/fence"}
        - {$ref: "#/components/parameters/idempotency-key"}
        - {name: Purge-Limit, in: header, schema: {type: integer, format: int64, minimum: 1}, description: "Stops once at least this many messages are deleted, so that the request ends before its idempotency key expires. The purge is complete if it has deleted fewer"}
      responses: {"200": {description: The number of messages deleted, content: {application/json: {schema: {$ref: "#/components/schemas/Purged"}}}}, default: {$ref: "#/components/responses/error"}}
  /queues/{name}/job:
    parameters: [{$ref: "#/components/parameters/queue"}, {$ref: "#/components/parameters/timeout"}]
    get:
      operationId: getJob
      summary: Get a named job
      parameters: [{$ref: "#/components/parameters/job"}]
      responses: {"200": {description: The state of the name and its job, content: {application/json: {schema: {$ref: "#/components/schemas/Job"}}}}, default: {$ref: "#/components/responses/error"}}
    put:
      operationId: putJob
      summary: Put a named job
      description: The body is the message. It replaces a pending job of that name, and runs next after a taken one.
      requestBody: {content: {application/octet-stream: {schema: {type: string, format: binary}, example: page 7}}}
      parameters:
        - {$ref: "#/components/parameters/job"}
        - {name: priority, in: query, schema: {type: integer, format: int64, minimum: 0, maximum: 9}, description: "By default, a replaced job keeps its priority, and a new one has 0"}
        - {$ref: "#/components/parameters/delay"}
        - {name: at, in: query, schema: {type: string}, description: "When the job is due (RFC 3339), instead of a delay. A past time means now"}
        - {$ref: "#/components/parameters/fence"}
        - {$ref: "#/components/parameters/idempotency-key"}
      responses: {"200": {description: The state that the put has found, content: {application/json: {schema: {$ref: "#/components/schemas/JobPut"}}}}, default: {$ref: "#/components/responses/error"}}
  /queues/{name}/cancel:
    parameters: [{$ref: "#/components/parameters/queue"}, {$ref: "#/components/parameters/timeout"}]
    post:
      operationId: cancelJob
      summary: Cancel a named job, or many messages
      description: Deletes the job and frees its name, unless a consumer has it. Instead of `job`, a body can list the IDs of messages, which are not canceled atomically.
      requestBody: {content: {application/json: {schema: {$ref: "#/components/schemas/MessageIDs"}}}}
      parameters: [{name: job, in: query, schema: {type: string}, description: The name of the job, example: order-17}, {$ref: "#/components/parameters/running"}, {$ref: "#/components/parameters/fence"}, {$ref: "#/components/parameters/idempotency-key"}]
      responses: {"200": {description: Whether the job was canceled, content: {application/json: {schema: {$ref: "#/components/schemas/Canceled"}}}}, default: {$ref: "#/components/responses/error"}}
  /queues/{name}/{id}/cancel:
    parameters: [{$ref: "#/components/parameters/queue"}, {$ref: "#/components/parameters/id"}, {$ref: "#/components/parameters/timeout"}]
    post:
      operationId: cancelMessage
      summary: Cancel a message
      description: Takes the push_id of a message, or its ID from a list. Fails with 404 if the message is gone, and with 409 in_flight while a consumer has it.
      parameters: [{$ref: "#/components/parameters/running"}, {$ref: "#/components/parameters/fence"}, {$ref: "#/components/parameters/idempotency-key"}]
      responses: {"200": {description: The message ID, content: {application/json: {schema: {$ref: "#/components/schemas/MessageID"}}}}, default: {$ref: "#/components/responses/error"}}
  /queues/{name}/pop:
    parameters: [{$ref: "#/components/parameters/queue"}, {$ref: "#/components/parameters/timeout"}]
    post:
      operationId: popMessage
      summary: Receive the next message
      parameters:
        - {$ref: "#/components/parameters/worker"}
        - {name: wait, in: query, schema: {type: string}, description: How long to wait for a message}
        - {$ref: "#/components/parameters/maxAttempts"}
        - {$ref: "#/components/parameters/maxInFlight"}
        - {$ref: "#/components/parameters/visibility"}
        - {$ref: "#/components/parameters/idempotency-key"}
        - {$ref: "#/components/parameters/idempotency-retry"}
      responses:
        "200": {description: "The message and the ID used to acknowledge it", content: {application/json: {schema: {$ref: "#/components/schemas/Message"}}}}
        "204": {description: No message is available}
        default: {$ref: "#/components/responses/error"}
  /queues/{name}/batch/pop:
    parameters: [{$ref: "#/components/parameters/queue"}, {$ref: "#/components/parameters/timeout"}]
    post:
      operationId: popMessages
      summary: Receive several messages
      parameters:
        - {name: count, in: query, required: true, example: 100, schema: {type: integer, format: int64, minimum: 1, maximum: 1000}, description: "The most messages to return. The list may be shorter although the queue has more"}
        - {$ref: "#/components/parameters/worker"}
        - {name: dead, in: query, schema: {type: boolean}, description: "Receives dead letters, which move to the queue that the response names"}
        - {name: wait, in: query, schema: {type: string}, description: How long to wait for a message}
        - {$ref: "#/components/parameters/maxAttempts"}
        - {$ref: "#/components/parameters/maxInFlight"}
        - {$ref: "#/components/parameters/visibility"}
        - {$ref: "#/components/parameters/idempotency-key"}
        - {$ref: "#/components/parameters/idempotency-retry"}
      responses:
        "200": {description: "The messages and their IDs", content: {application/json: {schema: {$ref: "#/components/schemas/Deliveries"}}}}
        "204": {description: No message is available}
        default: {$ref: "#/components/responses/error"}
  /queues/{name}/pause:
    parameters: [{$ref: "#/components/parameters/queue"}, {$ref: "#/components/parameters/timeout"}]
    post:
      operationId: pauseQueue
      summary: Stop the deliveries of a queue
      parameters: [{$ref: "#/components/parameters/fence"}, {$ref: "#/components/parameters/idempotency-key"}]
      responses: {"200": {description: The new state, content: {application/json: {schema: {$ref: "#/components/schemas/Paused"}}}}, default: {$ref: "#/components/responses/error"}}
  /queues/{name}/resume:
    parameters: [{$ref: "#/components/parameters/queue"}, {$ref: "#/components/parameters/timeout"}]
    post:
      operationId: resumeQueue
      summary: Resume the deliveries of a paused queue
      parameters: [{$ref: "#/components/parameters/fence"}, {$ref: "#/components/parameters/idempotency-key"}]
      responses: {"200": {description: The new state, content: {application/json: {schema: {$ref: "#/components/schemas/Paused"}}}}, default: {$ref: "#/components/responses/error"}}
  /queues/{name}/settle:
    parameters: [{$ref: "#/components/parameters/queue"}, {$ref: "#/components/parameters/timeout"}]
    post:
      operationId: settleMessages
      summary: Acknowledge, fail, release and renew many messages
      description: If an ID is repeated, the first outcome that ends its delivery counts. After an error, some outcomes may have been applied.
      requestBody: {required: true, content: {application/json: {schema: {$ref: "#/components/schemas/Outcomes"}, example: {jobs: []}}}}
      parameters: [{$ref: "#/components/parameters/worker"}, {$ref: "#/components/parameters/idempotency-key"}]
      responses: {"200": {description: The deliveries that were not in flight any more, content: {application/json: {schema: {$ref: "#/components/schemas/Settled"}}}}, default: {$ref: "#/components/responses/error"}}
  /queues/{name}/{id}:
    parameters: [{$ref: "#/components/parameters/queue"}, {$ref: "#/components/parameters/id"}, {$ref: "#/components/parameters/timeout"}]
    delete:
      operationId: ackMessage
      summary: Acknowledge a message
      parameters: [{$ref: "#/components/parameters/idempotency-key"}]
      responses: {"200": {description: The message ID, content: {application/json: {schema: {$ref: "#/components/schemas/MessageID"}}}}, default: {$ref: "#/components/responses/error"}}
  /queues/{name}/{id}/nack:
    parameters: [{$ref: "#/components/parameters/queue"}, {$ref: "#/components/parameters/id"}, {$ref: "#/components/parameters/timeout"}]
    post:
      operationId: nackMessage
      summary: Return a message to the queue
      description: The body says why the delivery has failed. The message keeps the first 1,024 bytes. With an empty body or max_attempts=1, a dead letter also keeps its previous reason.
      requestBody: {content: {text/plain: {schema: {type: string}, example: card declined}}}
      parameters: [{$ref: "#/components/parameters/delay"}, {$ref: "#/components/parameters/maxAttempts"}, {$ref: "#/components/parameters/idempotency-key"}]
      responses: {"200": {description: The message ID, content: {application/json: {schema: {$ref: "#/components/schemas/MessageID"}}}}, default: {$ref: "#/components/responses/error"}}
  /queues/{name}/{id}/release:
    parameters: [{$ref: "#/components/parameters/queue"}, {$ref: "#/components/parameters/id"}, {$ref: "#/components/parameters/timeout"}]
    post:
      operationId: releaseMessage
      summary: Return a message to the queue without using up an attempt
      parameters: [{$ref: "#/components/parameters/idempotency-key"}]
      responses: {"200": {description: The message ID, content: {application/json: {schema: {$ref: "#/components/schemas/MessageID"}}}}, default: {$ref: "#/components/responses/error"}}
  /queues/{name}/{id}/renew:
    parameters: [{$ref: "#/components/parameters/queue"}, {$ref: "#/components/parameters/id"}, {$ref: "#/components/parameters/timeout"}]
    post:
      operationId: renewMessage
      summary: Extend the visibility timeout of a message
      description: Without `visibility`, the timeout restarts with its current length, or with 30 seconds if that is longer.
      parameters: [{$ref: "#/components/parameters/visibility"}, {$ref: "#/components/parameters/idempotency-key"}]
      responses: {"200": {description: The message ID, content: {application/json: {schema: {$ref: "#/components/schemas/MessageID"}}}}, default: {$ref: "#/components/responses/error"}}
  /queue-sets/{prefix}/pop:
    parameters: [{$ref: "#/components/parameters/queueSet"}, {$ref: "#/components/parameters/timeout"}]
    post:
      operationId: popFromQueues
      summary: Receive messages from the queues under a prefix
      description: Takes from the queues of one shard, which take turns. A 204 can precede the end of the wait, and does not show that all queues are empty.
      parameters:
        - {name: count, in: query, required: true, example: 100, schema: {type: integer, format: int64, minimum: 1, maximum: 1000}, description: "The most messages to return. The list may be shorter although the queues have more"}
        - {name: source, in: query, schema: {type: integer, format: int64, minimum: 0}, description: "Takes from the shard of this source, and excludes wait. By default, each shard with a message is equally likely"}
        - {$ref: "#/components/parameters/worker"}
        - {$ref: "#/components/parameters/deadSet"}
        - {name: wait, in: query, schema: {type: string}, description: How long to wait for a message}
        - {$ref: "#/components/parameters/maxAttempts"}
        - {$ref: "#/components/parameters/maxInFlight"}
        - {$ref: "#/components/parameters/visibility"}
        - {$ref: "#/components/parameters/idempotency-key"}
      responses:
        "200": {description: "The messages, with their IDs and queues", content: {application/json: {schema: {$ref: "#/components/schemas/SetDeliveries"}}}}
        "204": {description: No message was taken}
        default: {$ref: "#/components/responses/error"}
  /queue-sets/{prefix}/source:
    parameters: [{$ref: "#/components/parameters/queueSet"}, {$ref: "#/components/parameters/timeout"}]
    get:
      operationId: findSource
      summary: Find a shard that has a message under a prefix
      description: Each shard with a message is equally likely. Like a pop, the request shows that the queues have a worker.
      parameters:
        - {name: wait, in: query, schema: {type: string}, description: How long to wait for a message}
        - {$ref: "#/components/parameters/maxInFlight"}
        - {$ref: "#/components/parameters/deadSet"}
      responses:
        "200": {description: The source for a pop, content: {application/json: {schema: {$ref: "#/components/schemas/Source"}}}}
        "204": {description: No message is available}
        default: {$ref: "#/components/responses/error"}
  /queue-sets/{prefix}/settle:
    parameters: [{$ref: "#/components/parameters/queueSet"}, {$ref: "#/components/parameters/timeout"}]
    post:
      operationId: settleInQueues
      summary: Acknowledge, fail, release and renew messages of many queues
      description: Each outcome names its queue. After an error, some may have been applied. The request is safe to repeat, and takes no Idempotency-Key.
      requestBody: {required: true, content: {application/json: {schema: {$ref: "#/components/schemas/Outcomes"}, example: {jobs: []}}}}
      parameters: [{$ref: "#/components/parameters/worker"}, {$ref: "#/components/parameters/deadSet"}]
      responses:
        "200": {description: The outcomes that were not applied, content: {application/json: {schema: {$ref: "#/components/schemas/SetSettled"}}}}
        default: {$ref: "#/components/responses/error"}
  /cluster:
    parameters: [{$ref: "#/components/parameters/timeout"}]
    get:
      operationId: getCluster
      summary: Get the health of all nodes and shards
      responses: {"200": {description: The cluster status, content: {application/json: {schema: {$ref: "#/components/schemas/Cluster"}}}}, default: {$ref: "#/components/responses/error"}}
  /plan:
    parameters: [{$ref: "#/components/parameters/timeout"}]
    get:
      operationId: getPlan
      summary: Get replica placement and the moves in progress
      responses: {"200": {description: The plan, content: {application/json: {schema: {$ref: "#/components/schemas/Plan"}}}}, default: {$ref: "#/components/responses/error"}}
  /samples:
    parameters: [{$ref: "#/components/parameters/timeout"}]
    get:
      operationId: getSamples
      summary: Get request metrics for the last hour and resource usage per node
      parameters:
        - {name: node, in: query, schema: {type: string}, description: "Returns the time series of this node alone, including its CPU, memory and fsync latency", example: n1}
      responses: {"200": {description: Time series and per-node metrics, content: {application/json: {schema: {$ref: "#/components/schemas/Hour"}}}}, default: {$ref: "#/components/responses/error"}}
  /findings:
    parameters: [{$ref: "#/components/parameters/timeout"}]
    get:
      operationId: getFindings
      summary: List active alerts
      responses: {"200": {description: The cluster status and the active alerts with their runbook entries, content: {application/json: {schema: {$ref: "#/components/schemas/Findings"}}}}, default: {$ref: "#/components/responses/error"}}
  /top:
    parameters: [{$ref: "#/components/parameters/timeout"}]
    get:
      operationId: getTop
      summary: List hot keys, hot prefixes, top users and in-flight requests
      responses: {"200": {description: "Load by key, prefix and user, and the in-flight requests", content: {application/json: {schema: {$ref: "#/components/schemas/Top"}}}}, default: {$ref: "#/components/responses/error"}}
  /archives:
    parameters: [{$ref: "#/components/parameters/timeout"}]
    get:
      operationId: listArchives
      summary: List backups and their age
      responses: {"200": {description: The backup archives registered with the cluster, content: {application/json: {schema: {$ref: "#/components/schemas/Archives"}}}}, default: {$ref: "#/components/responses/error"}}
  /access:
    parameters: [{$ref: "#/components/parameters/timeout"}]
    get:
      operationId: getAccess
      summary: List users and roles
      responses: {"200": {description: "Users, roles and permissions", content: {application/json: {schema: {$ref: "#/components/schemas/Access"}}}}, default: {$ref: "#/components/responses/error"}}
  /whoami:
    parameters: [{$ref: "#/components/parameters/timeout"}]
    get:
      operationId: whoAmI
      summary: Get the caller's identity and permissions
      responses: {"200": {description: The caller's identity, content: {application/json: {schema: {$ref: "#/components/schemas/Login"}}}}, default: {$ref: "#/components/responses/error"}}
components:
  securitySchemes:
    token: {type: http, scheme: bearer}
  parameters:
    key: {name: key, in: path, required: true, schema: {type: string}, example: visits}
    queue: {name: name, in: path, required: true, schema: {type: string}, description: "The queue name, with slashes encoded as %2F", example: jobs%2Fresize}
    id: {name: id, in: path, required: true, schema: {type: string}, description: The ID from an earlier response}
    job: {name: job, in: query, required: true, schema: {type: string}, description: The name of the job, example: order-17}
    messageFilter: {name: contains, in: query, schema: {type: string}, description: "Selects the messages whose ID, name, value, reason or worker contains this, in any case. A page can then be empty, and still have a next_token"}
    preview: {name: preview, in: query, schema: {type: integer, format: int64, minimum: 0}, description: "Truncates each value to this many bytes, and adds its size"}
    running: {name: running, in: query, schema: {type: boolean}, description: "Also cancels a job that a consumer has, which aborts its handler"}
    delay: {name: delay, in: query, schema: {type: string}, description: How long to hide the message before it joins the end of the queue}
    maxAttempts: {name: max_attempts, in: query, schema: {type: integer, format: int64, minimum: 0}, description: Dead-letters a message that has already been delivered this many times}
    maxInFlight: {name: max_in_flight, in: query, schema: {type: integer, format: int64, minimum: 1, maximum: 1000}, description: "A queue seems empty while it has this many messages in flight, with all consumers together"}
    queueSet: {name: prefix, in: path, required: true, schema: {type: string}, description: "Begins the names of the queues, with slashes encoded as %2F", example: jobs%2F}
    deadSet: {name: dead, in: query, schema: {type: boolean}, description: Selects the dead letters of the queues instead of their messages}
    visibility: {name: visibility, in: query, schema: {type: string}, description: How long the message stays hidden from other consumers, example: 30s}
    worker: {name: worker, in: query, schema: {type: string}, description: Identifies the consumer in the list of taken messages, example: "web-1:4711"}
    prefix: {name: prefix, in: query, schema: {type: string}, description: Selects the keys with this prefix, example: vis}
    start: {name: start, in: query, schema: {type: string}, description: The start of the range (inclusive)}
    end: {name: end, in: query, schema: {type: string}, description: The end of the range (exclusive)}
    limit: {name: limit, in: query, schema: {type: integer, format: int64, default: 1000, maximum: 10000}, description: The maximum number of results}
    revision: {name: revision, in: query, schema: {type: integer, format: int64}, description: Reads the data as of this revision}
    as-of: {name: as-of, in: query, schema: {type: string}, description: "Reads the data at a point in time, given as a revision, a timestamp or an age", example: 5m}
    stale: {name: stale, in: query, schema: {type: boolean}, description: Allows a stale read from any replica}
    fence: {name: fence, in: query, schema: {type: array, items: {type: string}}, description: LOCK=TOKEN. Rejects the writes unless the lock is held with this fencing token}
    prev: {name: prev, in: query, schema: {type: boolean}, description: Returns the previous value as well}
    timeout: {name: timeout, in: query, schema: {type: string}, description: "The deadline, including the upload of the body but excluding waits and watches. The default is 10s and the maximum 5m"}
    idempotency-key:
      name: Idempotency-Key
      in: header
      schema: {type: string, minLength: 1, maxLength: 255}
      description: An issued key, or any unique ID for the request. A retry by the same user returns the first response, and the response echoes the header
    idempotency-retry: {name: Idempotency-Retry, in: header, schema: {type: string}, description: "Set to 1 when you resend a request with an issued key, so that it takes over the wait"}
    if-match: {name: If-Match, in: header, schema: {type: string}, description: "The revision that the key must have, or * if it only has to exist"}
    if-none-match: {name: If-None-Match, in: header, schema: {type: string}, description: "For a get, a cached revision. For a put, * if the key must not exist"}
    last-event-id: {name: Last-Event-ID, in: header, schema: {type: string}, description: Resumes after the event with this ID}
  responses:
    error:
      description: |
        400 invalid request, 401 unauthenticated, 403 permission denied, 404 not found, 409 rejected or locked, 410 revision
        compacted, 412 condition or fence failed, 413 too large, 421 not the cluster in the header Kvd-Cluster, 422 idempotency
        key reused, 503 unavailable (safe to retry), 504 outcome unknown (the write may have been applied; retry with the
        same Idempotency-Key), 507 quota exceeded or lease limit reached. After a 409 with the reason request_expired, the write
        may have been applied too
      headers: {Retry-After: {schema: {type: integer, format: int64}, description: The seconds to wait after a 503}}
      content: {application/json: {schema: {$ref: "#/components/schemas/Error"}}}
  schemas:
    Error:
      type: object
      required: [error]
      properties:
        error:
          type: object
          required: [reason, message]
          properties:
            reason: {type: string, description: "A machine-readable code, such as condition_failed"}
            message: {type: string, description: A human-readable description}
            revision: {type: integer, format: int64, description: "The revision of the key whose condition failed, or the oldest available revision"}
            key: {type: string, description: "The counter that is out of bounds, or a key that has conflicted"}
            key_base64: {type: string, description: Replaces key if it is not UTF-8}
    KeyValue:
      type: object
      required: [create_revision, mod_revision, version, lease]
      properties:
        key: {type: string, description: Absent if the key is not UTF-8}
        key_base64: {type: string}
        value: {type: [string, "null"], description: "Null. Read text or value_base64"}
        value_base64: {type: string}
        text: {type: string, description: "The value, if it is UTF-8"}
        create_revision: {type: integer, format: int64}
        mod_revision: {type: integer, format: int64}
        version: {type: integer, format: int64, description: The number of writes since the key was created}
        lease: {type: string, description: Empty if the key has no lease}
        ttl_ms: {type: integer, format: int64, description: "The key's TTL, if it has one"}
        left_ms: {type: integer, format: int64, description: "The time until the key expires, if it has a TTL"}
        staleness_ms: {type: integer, format: int64, description: An upper bound on the staleness of a stale read}
    Event:
      anyOf:
        - type: object
          required: [type, revision]
          properties: {type: {type: string, enum: [progress, end]}, revision: {type: integer, format: int64, description: All changes up to this revision have been sent}}
        - allOf:
            - {$ref: "#/components/schemas/KeyValue"}
            - type: object
              required: [type]
              properties:
                type: {type: string, enum: [put, delete]}
                prev: {$ref: "#/components/schemas/KeyValue"}
                initial: {type: boolean, description: The key existed when the watch started}
                expired: {type: boolean, description: The key was deleted because its TTL or lease expired}
    History:
      type: object
      required: [versions, more]
      properties:
        more: {type: boolean, description: Older versions exist}
        next_token: {type: string}
        versions:
          type: array
          items:
            allOf:
              - {$ref: "#/components/schemas/KeyValue"}
              - {type: object, required: [type, time], properties: {type: {type: string, enum: [put, delete]}, time: {type: string}, expired: {type: boolean}}}
    Written:
      type: object
      required: [revision]
      properties: {revision: {type: integer, format: int64}, deleted: {type: integer, format: int64}, prev: {$ref: "#/components/schemas/KeyValue"}}
    Number:
      type: object
      required: [number]
      properties:
        number: {type: integer, format: int64}
        decimal: {type: string, description: "The same number as a string, for JSON parsers that round above 2^53"}
    Page:
      type: object
      required: [kvs, count, revision]
      properties:
        kvs: {type: array, items: {$ref: "#/components/schemas/KeyValue"}}
        count: {type: integer, format: int64}
        revision: {type: integer, format: int64}
        next_token: {type: string}
        staleness_ms: {type: integer, format: int64}
    Entry:
      type: object
      required: [folder]
      properties:
        key: {type: string}
        key_base64: {type: string}
        folder: {type: boolean, description: The entry is a directory (a common key prefix)}
        internal: {type: boolean, description: "The entry holds kvd's own data, such as queues. Not set in search results"}
        usage:
          type: object
          required: [keys, bytes, accuracy]
          properties:
            keys: {type: integer, format: int64}
            bytes: {type: integer, format: int64, description: The size of the keys and their current values}
            accuracy: {type: string, enum: [exact, estimated, lower_bound], description: "If estimated, the key count is still exact"}
    Folder:
      type: object
      required: [entries, more]
      properties: {entries: {type: array, items: {$ref: "#/components/schemas/Entry"}}, more: {type: boolean}, next_token: {type: string}}
    Matches:
      type: object
      required: [entries, looked]
      properties:
        entries: {type: array, items: {$ref: "#/components/schemas/Entry"}}
        looked: {type: integer, format: int64, description: The number of keys scanned}
        next_token: {type: string, description: Set if there are more keys to search}
    Txn:
      type: object
      description: Runs "then" if all comparisons hold, and otherwise "else". Omit unused fields, because null is rejected inside these lists
      properties:
        fences: {type: array, items: {$ref: "#/components/schemas/Fence"}}
        if: {type: array, items: {$ref: "#/components/schemas/Compare"}}
        then: {type: array, items: {$ref: "#/components/schemas/Op"}}
        else: {type: array, items: {$ref: "#/components/schemas/Op"}}
    Fence:
      type: object
      description: Rejects the transaction with 412 unless the lock is held with this fencing token
      required: [lock, token]
      properties:
        lock: {type: string}
        token: {type: integer, format: int64}
    Compare:
      type: object
      description: >
        Compares one property of a key, or checks a range with none_newer. `start` and `end` narrow `prefix`. To validate a
        partly read range, set `end` to the last key followed by a NUL byte, or after a reverse read `start` to the last key
      properties:
        key: {type: string}
        key_base64: {type: string}
        op: {type: string, enum: ["=", "!=", "<", ">"], description: Defaults to equality}
        text: {type: string, description: The value as plain text}
        value_base64: {type: string}
        value: {type: string, description: An alias for text}
        version: {type: integer, format: int64, description: 0 if the key does not exist}
        create_revision: {type: integer, format: int64}
        mod_revision: {type: integer, format: int64}
        lease: {type: string}
        prefix: {type: string}
        start: {type: string}
        end: {type: string, description: Exclusive}
        start_base64: {type: string, description: Replaces start for a bound that is not UTF-8}
        end_base64: {type: string, description: Replaces end for a bound that is not UTF-8}
        none_newer: {type: integer, format: int64, description: No key in the range was written after this revision}
        count: {type: integer, format: int64, description: The number of keys in the range}
        job:
          type: object
          description: Holds if a named job is in this state. It excludes all other fields
          required: [queue, name, state]
          properties: {queue: {type: string}, name: {type: string}, state: {$ref: "#/components/schemas/JobState"}, has_next: {type: boolean, description: Whether the job must be taken and have a next one}, mod_revision: {type: integer, format: int64, description: "That of a Job, which must be unchanged"}}
    Op:
      type: object
      description: Has exactly one field
      properties:
        put: {$ref: "#/components/schemas/PutOp"}
        increment: {$ref: "#/components/schemas/IncrementOp"}
        get: {$ref: "#/components/schemas/GetOp"}
        delete: {$ref: "#/components/schemas/DeleteOp"}
        range: {$ref: "#/components/schemas/RangeOp"}
        push: {$ref: "#/components/schemas/PushOp"}
        ack: {$ref: "#/components/schemas/AckOp"}
        cancel: {$ref: "#/components/schemas/CancelOp"}
        put_job: {$ref: "#/components/schemas/PutJobOp"}
        job_state: {$ref: "#/components/schemas/JobStateOp"}
    PutOp:
      type: object
      description: Writes a key
      properties:
        key: {type: string}
        key_base64: {type: string}
        text: {type: string, description: The value as plain text}
        value_base64: {type: string}
        value: {type: string, description: An alias for text}
        lease: {type: string}
        ttl: {type: string, description: "Deletes the key after this duration, such as 30s"}
        keep_ttl: {type: boolean, description: Keeps the key's current TTL or lease}
        prev: {type: boolean, description: Returns the previous value}
    IncrementOp:
      type: object
      description: Adds to a counter
      required: [add]
      properties:
        key: {type: string}
        key_base64: {type: string}
        add: {type: integer, format: int64, description: The amount to add}
        min: {type: integer, format: int64, description: The transaction fails with out_of_bounds if the sum would be lower}
        max: {type: integer, format: int64, description: The transaction fails with out_of_bounds if the sum would be higher}
        ttl: {type: string, description: Deletes the key after this duration if the increment creates it}
        ensure_ttl: {type: string, description: "Like ttl, but also applies to an existing key without a TTL or lease"}
    GetOp:
      type: object
      description: Reads a key
      properties:
        key: {type: string}
        key_base64: {type: string}
    DeleteOp:
      type: object
      description: Deletes a key, a range or all keys. An empty prefix, start or end is rejected
      properties:
        key: {type: string}
        key_base64: {type: string}
        prefix: {type: string}
        start: {type: string}
        end: {type: string, description: Exclusive}
        all: {type: boolean, description: Deletes all keys}
        prev: {type: boolean, description: Returns the previous value}
    RangeOp:
      type: object
      description: Reads or counts a range
      properties:
        prefix: {type: string}
        start: {type: string}
        end: {type: string, description: Exclusive}
        limit: {type: integer, format: int64}
        reverse: {type: boolean}
        keys_only: {type: boolean}
        count_only: {type: boolean}
    PushOp:
      type: object
      description: Enqueues a message
      required: [queue]
      properties:
        queue: {type: string}
        text: {type: string, description: The value as plain text}
        value_base64: {type: string}
        value: {type: string, description: An alias for text}
        priority: {type: integer, format: int64, description: "By default, a replaced job keeps its priority, and a new one has 0"}
        delay: {type: string, description: How long the message stays hidden}
        at: {type: string, description: "When the message is due (RFC 3339), instead of a delay"}
        name: {type: string, description: "A name for the job. If it is in use, the push does nothing"}
        replace: {type: boolean, description: "Replace the job that has the name, unless a consumer has it"}
    CancelOp:
      type: object
      description: Deletes a named job, unless a consumer has it
      required: [queue, name]
      properties:
        queue: {type: string}
        name: {type: string}
        running: {type: boolean, description: "Also delete a job that a consumer has, and its next job"}
    PutJobOp:
      type: object
      description: Replaces a pending job of that name, and runs next after a taken one
      required: [queue, name]
      properties:
        queue: {type: string}
        name: {type: string}
        text: {type: string, description: The value as plain text}
        value_base64: {type: string}
        value: {type: string, description: An alias for text}
        priority: {type: integer, format: int64, minimum: 0, maximum: 9, description: "By default, a replaced job keeps its priority, and a new one has 0"}
        delay: {type: string, description: How long the job stays hidden}
        at: {type: string, description: "When the job is due (RFC 3339), instead of a delay"}
    JobStateOp:
      type: object
      description: Returns the state of a named job after the earlier operations
      required: [queue, name]
      properties:
        queue: {type: string}
        name: {type: string}
    AckOp:
      type: object
      description: Acknowledges a message. Valid only in "then", and adds a comparison that the message is in flight
      required: [queue, id]
      properties:
        queue: {type: string}
        id: {type: string}
    TxnResult:
      type: object
      required: [succeeded, revision, results]
      properties:
        succeeded: {type: boolean, description: True if all conditions were met and the 'then' branch was executed}
        revision: {type: integer, format: int64}
        results:
          type: array
          items:
            type: object
            properties:
              push: {$ref: "#/components/schemas/Pushed"}
              cancel: {$ref: "#/components/schemas/Canceled"}
              put_job: {$ref: "#/components/schemas/JobPut"}
              job_state: {$ref: "#/components/schemas/JobStatus"}
              ack: {$ref: "#/components/schemas/MessageID"}
              put: {type: object, properties: {prev: {$ref: "#/components/schemas/KeyValue"}}}
              increment: {$ref: "#/components/schemas/Number"}
              get: {type: object, required: [kv], properties: {kv: {anyOf: [{$ref: "#/components/schemas/KeyValue"}, {type: "null"}]}}}
              delete: {type: object, properties: {deleted: {type: integer, format: int64}, prev: {$ref: "#/components/schemas/KeyValue"}}}
              range: {type: object, properties: {kvs: {type: array, items: {$ref: "#/components/schemas/KeyValue"}}, count: {type: integer, format: int64}, more: {type: boolean}}}
              error: {type: string}
    TxnBatch:
      type: object
      required: [txns]
      properties:
        txns:
          type: array
          items:
            type: object
            required: [body]
            properties:
              body: {type: string, description: A Txn as JSON text}
              idempotency_key: {type: string, description: Its header Idempotency-Key}
              fence: {type: array, items: {type: string}, description: "Its parameters fence, each LOCK=TOKEN"}
    BatchedResponse:
      type: object
      required: [index, status, body]
      properties:
        index: {type: integer, format: int64, description: "The position of the transaction in the request, from 0"}
        status: {type: integer, format: int64, description: Its HTTP status}
        body: {type: string, description: A TxnResult or an Error as JSON text}
        next_idempotency_key: {type: string, description: Its header Next-Idempotency-Key}
    IssuedKey: {type: object, required: [key], properties: {key: {type: string}}}
    Conflict:
      type: object
      properties:
        key: {type: string}
        key_base64: {type: string, description: Replaces key if it is not UTF-8}
        job: {type: string, description: "The name of the job, if the key is its record"}
    Latch: {type: object, required: [latch], properties: {latch: {type: string}}}
    Lease: {type: object, required: [lease, ttl_s], properties: {lease: {type: string}, ttl_s: {type: number}}}
    LeaseDetails:
      type: object
      required: [lease, left_s]
      properties:
        lease: {type: string}
        ttl_s: {type: number}
        left_s: {type: number}
        revision: {type: integer, format: int64}
        ending: {type: boolean}
        keys: {type: array, items: {type: string}}
        locks: {type: array, items: {type: string}}
        keys_base64: {type: array, items: {type: string}, description: "All keys in the same order, if one is quoted because it is not UTF-8"}
        locks_base64: {type: array, items: {type: string}, description: The same for the locks}
        more: {type: boolean, description: "The keys or locks are incomplete. A shard lists at most 10,000 keys, and 4 MiB of each"}
        next_token: {type: string, description: Set with more}
    Leases:
      type: object
      required: [leases]
      properties:
        leases: {type: array, items: {$ref: "#/components/schemas/LeaseDetails"}}
        next_token: {type: string, description: Set if there are more leases}
        looked: {type: integer, format: int64, description: "With contains, the number of leases examined"}
    Revoked: {type: object, required: [revoked], properties: {revoked: {type: string}}}
    Lock:
      type: object
      required: [lock, queue, waiting]
      properties:
        lock: {type: string}
        lock_base64: {type: string, description: Set if the name is quoted because it is not UTF-8}
        waiting: {type: integer, format: int64}
        delayed: {type: boolean, description: "The lock cannot be acquired yet, because its holder's lease has just expired"}
        more: {type: boolean, description: "The queue is cut after 1,000 tickets or 4 MiB"}
        queue:
          type: array
          items:
            type: object
            required: [token, held, owner]
            properties:
              token: {type: integer, format: int64}
              held: {type: boolean, description: False for a waiter}
              shared: {type: boolean}
              limit: {type: integer, format: int64, description: The maximum number of holders of a semaphore}
              owner: {type: string}
              lease: {type: string}
              value: {type: [string, "null"], description: "Null. Read text or value_base64"}
              value_base64: {type: string}
              text: {type: string}
    Locks: {type: object, required: [locks], properties: {locks: {type: array, items: {$ref: "#/components/schemas/Lock"}}}}
    Granted: {type: object, required: [lock, token, lease], properties: {lock: {type: string}, token: {type: integer, format: int64}, lease: {type: string}, waiting: {type: boolean, description: Set with status 202}}}
    Released: {type: object, required: [released], properties: {released: {type: integer, format: int64}}}
    Depth: {type: object, required: [waiting, taken, dead], properties: {waiting: {type: integer, format: int64}, taken: {type: integer, format: int64}, dead: {type: integer, format: int64}, delayed: {type: integer, format: int64}, paused: {type: boolean}, oldest_age_s: {type: integer, format: int64, description: The seconds that the oldest available message has waited}, status: {$ref: "#/components/schemas/QueueStatus"}, last_error: {type: string, description: "Why a job that will be retried has failed, or in a failing queue, a dead letter"}, last_error_summary: {type: string, description: "The line of last_error that names the error, if it has several"}, failed_by: {type: string, description: The worker of that failure}, failed_at: {type: string, description: The time of that failure (RFC 3339)}, revision: {type: integer, format: int64, description: "As up_to_revision, it limits a bulk operation to the messages that are counted here"}}}
    QueueStatus: {type: string, enum: [paused, no_worker, failing, behind, ok], description: "Why the queue is late, or ok"}
    LateCounts: {type: object, description: The number of late queues with each status, properties: {failing: {type: integer, format: int64}, no_worker: {type: integer, format: int64}, behind: {type: integer, format: int64}, paused: {type: integer, format: int64}}}
    QueuePrefix:
      type: object
      required: [prefix, total, worst]
      properties:
        prefix: {type: string, description: "It ends with a slash, colon, dot, hyphen or underscore"}
        total: {type: integer, format: int64, description: The queues with the prefix}
        total_waiting: {type: integer, format: int64}
        total_delayed: {type: integer, format: int64}
        total_taken: {type: integer, format: int64}
        total_dead: {type: integer, format: int64}
        late: {$ref: "#/components/schemas/LateCounts"}
        worst: {allOf: [{$ref: "#/components/schemas/Depth"}, {type: object, required: [queue], properties: {queue: {type: string}, queue_base64: {type: string}}}]}
    Queues:
      type: object
      required: [queues, more]
      properties:
        more: {type: boolean}
        next_token: {type: string}
        total: {type: integer, format: int64, description: "The queues on all pages. Like the next seven, only with contains or sort"}
        total_waiting: {type: integer, format: int64, description: Their waiting messages}
        total_delayed: {type: integer, format: int64, description: Their delayed messages}
        total_taken: {type: integer, format: int64, description: Their taken messages}
        total_dead: {type: integer, format: int64, description: Their dead letters}
        late: {$ref: "#/components/schemas/LateCounts"}
        prefixes: {type: array, items: {$ref: "#/components/schemas/QueuePrefix"}, description: "Up to 10 longer prefixes that at least 10 of them share, worst first"}
        looked: {type: integer, format: int64, description: The queues that the request has examined}
        queues:
          type: array
          items: {type: object, required: [queue], properties: {queue: {type: string}, queue_base64: {type: string, description: "With contains or sort, set if the name is quoted because it is not UTF-8"}, waiting: {type: integer, format: int64}, taken: {type: integer, format: int64}, dead: {type: integer, format: int64}, delayed: {type: integer, format: int64}, paused: {type: boolean}, oldest_age_s: {type: integer, format: int64, description: The seconds that the oldest available message has waited}, status: {$ref: "#/components/schemas/QueueStatus"}, last_error: {type: string, description: "Why a job that will be retried has failed, or in a failing queue, a dead letter"}, last_error_summary: {type: string, description: "The line of last_error that names the error, if it has several"}, failed_by: {type: string, description: The worker of that failure}, failed_at: {type: string, description: The time of that failure (RFC 3339)}, revision: {type: integer, format: int64, description: "As up_to_revision, it limits a bulk operation to the messages that are counted here"}}}
    Message:
      type: object
      required: [id, value_base64, attempts]
      properties:
        id: {type: string}
        value_base64: {type: string}
        text: {type: string}
        attempts: {type: integer, format: int64}
        push_id: {type: string, description: The ID that the push returned}
        priority: {type: integer, format: int64}
        name: {type: string, description: The name of the job}
        reason: {type: string, description: Why its last attempt has failed}
    Delivery:
      type: object
      required: [id, attempts, push_id, priority]
      properties:
        id: {type: string}
        text: {type: string, description: The value if it is UTF-8}
        value_base64: {type: string, description: The value otherwise}
        attempts: {type: integer, format: int64}
        push_id: {type: string, description: The ID that the push returned}
        priority: {type: integer, format: int64}
        name: {type: string, description: The name of the job}
        reason: {type: string, description: Why its last attempt has failed}
        alone: {type: boolean, description: "The job may have crashed its consumer, so a consumer that has other jobs should release it"}
        queue: {type: string, description: "Only from a pop under a prefix: the queue in which to settle it. A name that is not UTF-8 is quoted"}
    Deliveries:
      type: object
      required: [messages, waited_ms]
      properties:
        messages: {type: array, items: {$ref: "#/components/schemas/Delivery"}}
        waited_ms: {type: integer, format: int64, description: The visibility timeouts began at least this long after the first attempt of the request was sent}
        queue: {type: string, description: "With `dead`: the queue in which to settle the messages"}
    Source:
      type: object
      required: [source, shard]
      properties:
        source: {type: integer, format: int64, description: Stands for the shard in a pop. It is valid on any node and does not expire}
        shard: {type: integer, format: int64, description: The shard that it stands for at present}
    SetDeliveries:
      type: object
      required: [messages, waited_ms, source, shard]
      properties:
        messages: {type: array, items: {$ref: "#/components/schemas/Delivery"}}
        waited_ms: {type: integer, format: int64, description: The visibility timeouts began at least this long after the first attempt of the request was sent}
        source: {type: integer, format: int64, description: For another pop from the same shard}
        shard: {type: integer, format: int64, description: The shard that has the messages}
    SetSettled:
      type: object
      required: [missing, rejected]
      properties:
        missing: {type: array, items: {type: integer, format: int64}, description: "The indexes of the outcomes whose deliveries were not in flight any more, from 0"}
        rejected:
          type: array
          description: The outcomes whose queue is full or denied. Their messages stay in flight
          items:
            type: object
            required: [index, reason, message]
            properties:
              index: {type: integer, format: int64}
              reason: {type: string, description: "One of over_quota, lease_limit and denied"}
              message: {type: string}
    Outcome:
      type: object
      required: [id, outcome]
      properties:
        id: {type: string}
        queue: {type: string, description: "Only under a prefix, and required there: the queue that the pop has named"}
        outcome: {type: string, enum: [ack, fail, release, renew]}
        delay: {type: string, description: "For fail and release: how long to hide the message before it joins the end of the queue"}
        reason: {type: string, description: "For fail: why. The first 1,024 bytes are kept"}
        max_attempts: {type: integer, format: int64, minimum: 0, description: "For fail: dead-letters a message that has been delivered this many times"}
        visibility: {type: string, description: "For renew: the new timeout. The default is its current length, or 30 seconds if that is longer"}
        alone: {type: boolean, description: "For release: set it if the delivery has it, so that the next one has it too. During a delay, the message then counts as taken"}
    Outcomes: {type: object, required: [jobs], properties: {jobs: {type: array, description: "Up to 1,000", items: {$ref: "#/components/schemas/Outcome"}}}}
    Paused: {type: object, required: [paused], properties: {paused: {type: boolean}}}
    Settled: {type: object, required: [missing], properties: {missing: {type: array, items: {type: string}}}}
    FoundMessage:
      type: object
      required: [id, push_id, state, value_base64, attempts, since]
      properties:
        id: {type: string, description: Its current ID in a list}
        push_id: {type: string, description: The ID that the push returned}
        state: {type: string, description: "One of waiting, delayed, taken and dead"}
        expired: {type: boolean, description: The visibility timeout of a taken message has expired}
        value_base64: {type: string}
        text: {type: string}
        size: {type: integer, format: int64, description: "The bytes of the whole value, with preview"}
        attempts: {type: integer, format: int64}
        priority: {type: integer, format: int64}
        name: {type: string, description: The name of the job}
        reason: {type: string, description: Why its last attempt has failed}
        since: {type: string, description: When the message entered its state (RFC 3339)}
        due: {type: string, description: When its delay ends (RFC 3339)}
        worker: {type: string, description: The consumer that has a taken message}
        failed_by: {type: string, description: The worker of the failure that reason describes}
        reason_summary: {type: string, description: "The line of reason that names the error, if it has several"}
        next_revision: {type: integer, format: int64, description: "When its next job was put, if it has one"}
    Messages:
      type: object
      required: [messages, more]
      properties:
        messages: {type: array, items: {allOf: [{$ref: "#/components/schemas/Message"}, {type: object, properties: {priority: {type: integer, format: int64}, name: {type: string, description: The name of the job}, reason: {type: string, description: Why its last attempt has failed}, since: {type: string, description: When the message entered its state (RFC 3339)}, due: {type: string, description: When its delay ends (RFC 3339)}, worker: {type: string, description: The consumer that has a taken message}, expired: {type: boolean, description: The visibility timeout of a taken message has expired}, failed_by: {type: string, description: The worker of the failure that reason describes}, reason_summary: {type: string, description: "The line of reason that names the error, if it has several"}, size: {type: integer, format: int64, description: "The bytes of the whole value, with preview"}}}]}}
        looked: {type: integer, format: int64, description: "The messages that the request has examined, with contains"}
        looked_bytes: {type: integer, format: int64, description: Their size}
        next_token: {type: string, description: Set if there are more messages}
        revision: {type: integer, format: int64, description: "As up_to_revision, the first page's revision limits a bulk operation to what the list shows"}
        more: {type: boolean}
    Pushed: {type: object, required: [pushed], properties: {pushed: {type: integer, format: int64}, push_id: {type: string, description: Identifies the message until it is deleted. Not set in a transaction}, found: {$ref: "#/components/schemas/JobState"}}}
    JobState: {type: string, enum: [none, pending, taken], description: "A pending job is waiting, delayed, or past its visibility timeout"}
    JobStatus:
      type: object
      required: [state]
      properties:
        state: {$ref: "#/components/schemas/JobState"}
        push_id: {type: string, description: "Absent if the name is free, or its next job has not joined the queue yet"}
        has_next: {type: boolean, description: The job is taken and has a next one}
    Job:
      type: object
      description: Has only the state if the name is free
      required: [state]
      properties:
        state: {$ref: "#/components/schemas/JobState"}
        push_id: {type: string, description: Absent for a next job that has not joined the queue yet}
        text: {type: string, description: The value if it is UTF-8}
        value_base64: {type: string, description: Any other value}
        priority: {type: integer, format: int64}
        due: {type: string, description: When its delay ends (RFC 3339)}
        attempts: {type: integer, format: int64, description: The deliveries so far}
        since: {type: string, description: "When it was last pushed, taken or given back (RFC 3339)"}
        worker: {type: string, description: The worker that has taken it}
        reason: {type: string, description: Why its last attempt has failed}
        failed_by: {type: string, description: The worker of the failure that reason describes}
        next: {$ref: "#/components/schemas/NextJob"}
        mod_revision: {type: integer, format: int64, description: "Changes whenever the job or its next job does, and perhaps with a renewal"}
    NextJob:
      type: object
      description: The job that follows a taken one
      properties:
        text: {type: string, description: The value if it is UTF-8}
        value_base64: {type: string, description: Any other value}
        priority: {type: integer, format: int64}
        due: {type: string, description: When its delay ends (RFC 3339)}
    JobPut: {type: object, required: [found], properties: {found: {$ref: "#/components/schemas/JobState"}}}
    Canceled:
      type: object
      required: [canceled]
      properties:
        canceled: {anyOf: [{type: boolean}, {type: integer, format: int64}], description: "Whether the named job was canceled, or the number of canceled messages"}
        found: {$ref: "#/components/schemas/JobState"}
        in_flight: {type: array, items: {type: string}, description: The IDs of the messages that consumers have}
        changed: {type: array, items: {type: string}, description: The IDs of the messages that have changed after up_to_revision}
    MessageIDs: {type: object, required: [ids], properties: {ids: {type: array, items: {type: string}, description: "Up to 10,000 push IDs or IDs from a list"}, up_to_revision: {type: integer, format: int64, minimum: 1, description: "Leaves the messages that have changed after this revision, which a depth or a list has returned"}}}
    DeadSet:
      type: object
      description: Has either ids or all
      properties:
        ids: {type: array, items: {type: string}, description: "Up to 10,000 IDs"}
        all: {type: boolean, description: Selects the dead letters that exist when the request begins}
        up_to_revision: {type: integer, format: int64, minimum: 1, description: "Leaves the messages that have changed after this revision, which a depth or a list has returned"}
    EndedDeadLetters:
      type: object
      required: [count, name_in_use]
      properties:
        count: {type: integer, format: int64}
        name_in_use: {type: array, items: {type: string}, description: "Up to 10,000 IDs of letters that were not retried, because other jobs have their names"}
    MessageID: {type: object, required: [id], properties: {id: {type: string}}}
    Purged: {type: object, required: [purged], properties: {purged: {type: integer, format: int64}}}
    Replica: {type: object, required: [node, role], properties: {node: {type: string}, role: {type: string, description: Empty if the node is unreachable}, applied: {type: integer, format: int64}}}
    Cluster:
      type: object
      required: [healthy, serving, problems, nodes, shards]
      properties:
        healthy: {type: boolean}
        serving: {type: boolean, description: Every shard with slots has a leader}
        problems: {type: array, items: {type: string}}
        warnings: {type: array, items: {type: string}}
        epoch: {type: integer, format: int64}
        cluster_id: {type: string}
        revision: {type: integer, format: int64}
        feature_level: {type: integer, format: int64}
        nodes:
          type: array
          items:
            type: object
            required: [id, alive]
            properties:
              id: {type: string}
              client_addr: {type: string}
              peer_addr: {type: string}
              http_addr: {type: string}
              alive: {type: boolean}
              version: {type: string}
              problem: {type: string}
              warnings: {type: array, items: {type: string}}
              slow: {type: string, description: Why the node's disk is considered slow}
              avoids_leadership: {type: string, description: Why the node leaves some or all of its shards to other leaders}
              clock_offset_ms: {type: integer, format: int64}
              feature_level: {type: integer, format: int64, description: The highest level that the node supports}
        shards:
          type: array
          items:
            type: object
            required: [id, leader, replicas]
            properties:
              id: {type: integer, format: int64}
              leader: {type: string, description: Empty if the shard has no leader}
              term: {type: integer, format: int64}
              applied: {type: integer, format: int64}
              revision: {type: integer, format: int64}
              keys: {type: integer, format: int64}
              bytes: {type: integer, format: int64}
              bytes_in_use: {type: integer, format: int64}
              slots: {type: integer, format: int64}
              leaving: {type: boolean, description: The shard is being removed}
              receiving: {type: boolean, description: Slots are moving to the shard}
              replicas: {type: array, items: {$ref: "#/components/schemas/Replica"}}
              copies: {type: array, items: {$ref: "#/components/schemas/Replica"}, description: Learners (non-voting replicas)}
              failed_calls: {type: integer, format: int64, description: The number of failed requests in the last 10 seconds}
              slowest_call_ms: {type: integer, format: int64, description: "The maximum latency in the last 10 seconds, if above one second"}
    Plan:
      type: object
      required: [nodes, open, policy]
      properties:
        nodes:
          type: array
          items:
            type: object
            required: [id, state]
            properties:
              id: {type: string}
              state: {type: string, enum: [in, joining, drained, leaving, silent]}
              zone: {type: string}
              replicas: {type: integer, format: int64}
              leads: {type: integer, format: int64}
              bytes: {type: integer, format: int64}
              heard_ms: {type: integer, format: int64, description: "The time since the meta shard's leader last heard from the node, at most its own uptime"}
              wanted: {type: integer, format: int64}
              note: {type: string, description: The next planned action for the node}
              data_replicas: {type: integer, format: int64, description: "Same as replicas, excluding the meta shard"}
              data_wanted: {type: integer, format: int64, description: "Same as wanted, excluding the meta shard"}
              data_leads: {type: integer, format: int64, description: "Same as leads, excluding the meta shard"}
        open:
          type: array
          items:
            type: object
            properties:
              shard: {type: integer, format: int64}
              from: {type: string}
              to: {type: string}
              to_shard: {type: integer, format: int64}
              slots: {type: integer, format: int64}
              doing: {type: string}
              since_ms: {type: integer, format: int64}
              why: {type: string}
              cause: {type: string, description: Why the slots move}
              copied: {type: integer, format: int64}
              of: {type: integer, format: int64}
        policy:
          type: object
          properties:
            replicas: {type: integer, format: int64}
            heal_after_ms: {type: [integer, "null"], format: int64}
            steps: {type: integer, format: int64}
            paused: {type: boolean}
            paused_ms: {type: integer, format: int64}
            join: {type: string, enum: [open, ask]}
            auto_shards: {type: boolean, description: The cluster adds shards when more would help}
        shard_advice: {type: string, description: "Why the cluster may need more shards, and what happens next"}
    Values: {type: array, items: {type: [number, "null"]}, description: "Samples, oldest first. A missing sample is null"}
    Hour:
      type: object
      required: [every_ms, figures, nodes, silences]
      properties:
        every_ms: {type: integer, format: int64, description: The sampling interval}
        age_ms: {type: integer, format: int64, description: The mean age of the nodes' newest samples}
        current:
          type: object
          description: The requests per second during the last window_ms. Omitted unless every reachable node reports them
          properties: {window_ms: {type: integer, format: int64}, reads: {type: number}, writes: {type: number}}
        figures:
          type: object
          properties:
            reads: {$ref: "#/components/schemas/Values"}
            writes: {$ref: "#/components/schemas/Values"}
            refused: {$ref: "#/components/schemas/Values"}
            failed: {$ref: "#/components/schemas/Values"}
            median_ms: {$ref: "#/components/schemas/Values"}
            slow_ms: {$ref: "#/components/schemas/Values"}
            cpu: {$ref: "#/components/schemas/Values"}
            memory_bytes: {$ref: "#/components/schemas/Values"}
            sync_ms: {$ref: "#/components/schemas/Values"}
        nodes:
          type: array
          items:
            type: object
            required: [id]
            properties:
              id: {type: string}
              problem: {type: string}
              reach_ms: {type: integer, format: int64}
              unreachable:
                type: object
                description: The time since any reachable node last heard from this one. With at_least, none has since its own start
                properties: {ms: {type: integer, format: int64}, at_least: {type: boolean}}
              cpu: {type: number}
              memory_bytes: {type: number}
              memory_budget:
                type: object
                description: The memory available to clients, and its use by requests, responses, watches, connections and other consumers
                required: [limit_bytes, consumers]
                properties:
                  limit_bytes: {type: number}
                  consumers: {type: array, items: {type: object, properties: {name: {type: string}, used_bytes: {type: number}}}}
              disk_share: {type: number}
              slow_sync_ms: {type: [number, "null"], description: The mean latency of recent Raft log writes}
        silences:
          type: array
          items: {type: object, properties: {node: {type: string}, began_ms: {type: integer, format: int64}, ended_ms: {type: [integer, "null"], format: int64}}}
    Findings:
      type: object
      required: [cluster, findings]
      properties:
        cluster: {$ref: "#/components/schemas/Cluster"}
        notices: {type: array, items: {type: string}, description: "The warnings that belong to no alert, each with all nodes that report it"}
        late_queues:
          type: array
          description: The queues that are late in the newest sample, by status
          items:
            type: object
            required: [status, queues, others]
            properties:
              status: {$ref: "#/components/schemas/QueueStatus"}
              queues: {type: array, description: The worst of those that the caller may see, items: {type: object, required: [queue, seconds], properties: {queue: {type: string}, queue_base64: {type: string}, seconds: {type: integer, format: int64, description: "How long it has had the status, or if it is behind, how long its oldest job has waited"}}}}
              others: {type: integer, format: int64, description: A lower bound for the number of the rest}
        findings:
          type: array
          items:
            type: object
            required: [alert, critical, about, text, commands]
            properties:
              alert: {type: string}
              runbook: {type: string, description: The URL of the alert's runbook}
              critical: {type: boolean}
              about: {type: array, items: {type: string}}
              objects:
                type: array
                items:
                  type: object
                  required: [line, kind, name]
                  properties:
                    line: {type: integer, format: int64, description: The index of the line in about that concerns the object}
                    kind: {type: string, description: "One of node, shard, queue, backup, standby and user"}
                    name: {type: string, description: Empty for objects that the line does not name}
                    name_base64: {type: string, description: "The exact name, if it is quoted because it is not UTF-8"}
              text: {type: array, items: {type: string}}
              commands: {type: array, items: {type: string}}
    Busy:
      type: array
      items:
        type: object
        required: [user, calls_per_second, bytes_per_second, share]
        properties:
          prefix: {type: string}
          user: {type: string, description: The user with the most requests}
          calls_per_second: {type: number}
          bytes_per_second: {type: number}
          share: {type: number, description: "The fraction of all requests, from 0 to 1"}
    Top:
      type: object
      required: [calls_per_second, nodes, prefixes, users, under_way]
      properties:
        calls_per_second: {type: number}
        nodes: {type: integer, format: int64, description: The number of nodes that responded}
        problems: {type: array, items: {type: object, properties: {node: {type: string}, problem: {type: string}}}}
        keys:
          type: array
          description: The keys that the caller may read and that have at least 5% of all requests, busiest first
          items:
            type: object
            required: [user, calls_per_second, bytes_per_second, share]
            properties:
              key: {type: string, description: Truncated to 256 bytes}
              key_base64: {type: string, description: Replaces key if it is not UTF-8}
              user: {type: string, description: The user with the most requests}
              calls_per_second: {type: number}
              bytes_per_second: {type: number}
              share: {type: number, description: "The fraction of all requests, from 0 to 1"}
        prefixes: {$ref: "#/components/schemas/Busy"}
        users: {$ref: "#/components/schemas/Busy"}
        all_shards:
          type: array
          description: The prefixes whose requests go to all shards, busiest first
          items:
            type: object
            required: [prefix, requests_per_second, watches]
            properties:
              prefix: {type: string}
              others: {type: boolean, description: The entry aggregates all unlisted prefixes}
              requests_per_second: {type: number}
              watches: {type: integer, format: int64}
        under_way:
          type: array
          items:
            type: object
            required: [ms, op, user, node, at]
            properties:
              ms: {type: number}
              op: {type: string}
              key: {type: string, description: "The first key in the request, if the caller may read it"}
              calls: {type: integer, format: int64}
              user: {type: string}
              node: {type: string}
              shard: {type: integer, format: int64}
              at: {type: string, description: What the request is waiting for}
              follower: {type: string, description: "The follower that the request is waiting for, if 'at' is 'followers'"}
              follower_at: {type: string, enum: [disk, network]}
    Archives:
      type: object
      required: [archives]
      properties:
        standbys:
          type: array
          description: The clusters that mirror this one
          items: {type: object, properties: {name: {type: string}, behind_ms: {type: integer, format: int64}}}
        archives:
          type: array
          items:
            type: object
            required: [archive, until]
            properties:
              archive: {type: string}
              until: {type: [string, "null"]}
              age_ms: {type: integer, format: int64}
              follows: {type: boolean}
              interval_ms: {type: integer, format: int64, description: The longest time between the restore points of a continuous backup}
              drilled: {type: [string, "null"]}
    Access:
      type: object
      required: [mode, users, roles]
      properties:
        mode: {type: string, enum: ["off", observe, "on"]}
        require_tls: {type: boolean}
        users:
          type: array
          items:
            type: object
            required: [user, roles]
            properties:
              user: {type: string}
              roles: {type: array, items: {type: string}}
              certificates: {type: array, items: {type: string}}
              certificates_since: {type: [string, "null"]}
              disabled: {type: boolean}
              tokens:
                type: array
                items:
                  type: object
                  properties: {id: {type: string}, user: {type: string}, note: {type: string}, created: {type: [string, "null"]}, expires: {type: [string, "null"]}}
        roles:
          type: array
          items: {type: object, properties: {role: {type: string}, rights: {type: array, items: {type: string}}, users: {type: array, items: {type: string}}}}
    Login:
      type: object
      required: [user, mode, tls]
      properties:
        user: {type: string}
        credential: {type: string}
        roles: {type: array, items: {type: string}}
        rights: {type: array, items: {type: string}}
        mode: {type: string, enum: ["off", observe, "on"]}
        node: {type: string}
        tls: {type: boolean}
        read_only: {type: boolean, description: "The cluster denies the caller's writes regardless of its permissions, as a standby does"}
