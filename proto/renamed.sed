# Maps the names that releases used in log.proto and peer.proto to the current ones. These names never reach the wire.
# "make proto-breaking" applies this to each release, so that it still detects fields that swap numbers.

# log.proto
/^message Entry /,/^}/s/ base = / base_revision = /
/^message Entry /,/^}/s/ bound = / max_closed_revision = /
/^message Entry /,/^}/s/ keep_since = / compacted_revision = /
/^message CopySlots /,/^}/s/ keep_since = / compacted_revision = /
/^message ForeignSlots /,/^}/s/ keep_since = / compacted_revision = /
/^message Decide /,/^}/s/ failed = / compare_failed = /
/^message Intent /,/^}/s/ failed = / compare_failed = /
/^message Intent /,/^}/s/ counts = / range_counts = /
/^message Unchanged /,/^}/s/ elsewhere = / remote_count = /
/^message CopySlots /,/^}/s/ anew = / replace_records = /
/^message ForeignSlots /,/^}/s/ newest = / newest_revision = /
/^message ForeignSlots /,/^}/s/ purged = / purged_below = /
/^message LeaseOp /,/^}/s/ note = / register_slot = /
/^message LeaseOp /,/^}/s/ stub = / attach = /
/^message LockOp /,/^}/s/ open = / end_delay = /
/^message LockAcquire /,/^}/s/ try = / no_wait = /
s/\([ .]\)LeaseNote /\1LeaseRegisterSlot /
s/\([ .]\)LeaseStub /\1LeaseAttach /
s/\([ .]\)LockOpen /\1LockEndDelay /

# peer.proto
/^message Hello /,/^}/s/ newest = / max_version = /
/^message HelloReply /,/^}/s/ newest = / max_version = /
/^message Hello /,/^}/s/ lane = / conn_class = /
/^message HelloReply /,/^}/s/ refusal = / rejection = /
/^message AppendRequest /,/^}/s/ meta = / permissions_revision = /
/^message Heartbeats /,/^}/s/ meta = / permissions_revision = /
/^message HeartbeatsReply /,/^}/s/ meta = / permissions_revision = /
/^message SnapshotBegin /,/^}/s/ meta = / permissions_revision = /
/^message JoinReply /,/^}/s/ outside = / outside_cluster = /
/^message JoinReply /,/^}/s/ refused = / rejection = /
/^message JoinReply /,/^}/s/ rights = / permissions_revision = /
/^message JoinReply /,/^}/s/ layout = / bootstrap_plan = /
/^message NodeReport /,/^}/s/ after = / base_stamp = /
/^message NodeReport /,/^}/s/ gone = / removed_shards = /
/^message NodeReport /,/^}/s/ full = / disk_full_reason = /
/^message NodeReport /,/^}/s/ silent = / unreachable_peers = /
/^message NodeReport /,/^}/s/ room = / free_bytes = /
/^message ReplicaReport /,/^}/s/ busy = / hot_slots = /
/^message ReplicaReport /,/^}/s/ over = / removable = /
/^message ReplicaReport /,/^}/s/ uses = / quota_usage = /
/^message MoveReport /,/^}/s/ doing = / phase = /
/^message MoveReport /,/^}/s/ why = / reason = /
/^message MoveReport /,/^}/s/ copied = / copied_bytes = /
/^message MoveReport /,/^}/s/ of = / total_bytes = /
/^message MemberReport /,/^}/s/ votes = / voter = /
/^message MemberReport /,/^}/s/ level = / caught_up = /
/^message MemberReport /,/^}/s/ silent_ms = / unreachable_ms = /
/^message ShardRequest /,/^}/s/oneof what /oneof op /
/^message ShardReply /,/^}/s/oneof what /oneof result /
/^message MetaRequest /,/^}/s/oneof what /oneof op /
/^message ShardRequest /,/^}/s/ answer = / txn_results = /
/^message ShardReply /,/^}/s/ answer = / txn_results = /
/^message ShardRequest /,/^}/s/ lease_note = / lease_register_slot = /
/^message ShardReply /,/^}/s/ lease_note = / lease_register_slot = /
/^message ShardRequest /,/^}/s/ hold = / client_latch = /
/^message ResolveRequest /,/^}/s/ holds = / client_latches = /
/^message RoundRequest /,/^}/s/ prepare_holds = / prepare_latches = /
/^message SlotsReply /,/^}/s/ unsettled = / unresolved_move = /
/^message SlotsReply /,/^}/s/ left = / former_slots = /
/^message CopyReply /,/^}/s/ keep_since = / compacted_revision = /
/^message CopyReply /,/^}/s/ gone = / history_compacted = /
/^message MetaRequest /,/^}/s/ wish = / node_change = /
/^message MetaRequest /,/^}/s/ without = / lost_nodes = /
/^message MetaReply /,/^}/s/ refused = / rejection = /
/^message MetaReply /,/^}/s/ moved = / policy_conflict = /
/^message QuotaUses /,/^}/s/ all = / quotas = /
/^message AccessRequest /,/^}/s/ by = / user = /
/^message LeaseNoteReply /,/^}/s/ noted = / registered = /
/^message LeaseDropReply /,/^}/s/ left = / remaining = /
/^message PrepareReply /,/^}/s/ died = / lost_conflict = /
/^message PrepareReply /,/^}/s/ counts = / range_counts = /
/^message MetaRequest /,/^}/s/ space = / create_keyspace = /
/^message MetaReply /,/^}/s/ space = / keyspace = /
s/\([ .]\)AnswerRequest /\1TxnResultsRequest /
s/\([ .]\)AnswerReply /\1TxnResultsReply /
s/\([ .]\)LeaseNoteReply /\1LeaseRegisterSlotReply /
s/\([ .]\)LeftSlots /\1FormerSlots /
s/\([ .]\)NodeWish /\1NodeChange /
s/\([ .]\)ShardWish /\1ShardChange /
s/\([ .]\)NewSpace /\1CreateKeyspace /
s/\([ .]\)Layout /\1BootstrapPlan /
s/\([ .]\)PrefixUse /\1PrefixUsage /
s/\([ .]\)QuotaUses /\1QuotaUsage /
