package server_test

import (
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/reflection/grpc_reflection_v1"
	"google.golang.org/grpc/reflection/grpc_reflection_v1alpha"
	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/relaypb"
	"github.com/kvd-io/kvd/proto/slot"
)

// sample is a request with the permission that it needs. Callers with that permission get a response, or the error in the
// field `fails`.
type sample struct {
	name    string // distinguishes samples of one method
	needs   need
	request func(w *testNode) proto.Message
	fails   kvdpb.Reason
}

// newSample returns a sample whose request does not depend on the test node.
func newSample(needs need, name string, request proto.Message) sample {
	return sample{name: name, needs: needs, request: func(*testNode) proto.Message { return request }}
}

// newShardSample returns a sample for the shard of shop/a.
func newShardSample(needs need, name string, request func(h *kvdpb.Header) proto.Message) sample {
	return sample{name: name, needs: needs, request: func(w *testNode) proto.Message { return request(&kvdpb.Header{Shard: w.shard}) }}
}

// failsWith returns the sample with an error that even permitted callers get.
func (s sample) failsWith(reason kvdpb.Reason) sample {
	s.fails = reason
	return s
}

var (
	sampleKey     = []byte("shop/a")
	sampleKeysEnd = []byte("shop0") // after all that begins with shop/
	samplePut     = &kvdpb.PutOp{Key: sampleKey, Value: []byte("2")}
	samplePutPrev = &kvdpb.PutOp{Key: sampleKey, Value: []byte("3"), Prev: true}
	sampleGet     = &kvdpb.GetOp{Key: sampleKey}
	opPut         = &kvdpb.TxnOp{Op: &kvdpb.TxnOp_Put{Put: samplePut}}
	opPutPrev     = &kvdpb.TxnOp{Op: &kvdpb.TxnOp_Put{Put: samplePutPrev}}
	opGet         = &kvdpb.TxnOp{Op: &kvdpb.TxnOp_Get{Get: sampleGet}}
	opDelete      = &kvdpb.TxnOp{Op: &kvdpb.TxnOp_Delete{Delete: &kvdpb.DeleteOp{Key: sampleKey}}}
	opRange       = &kvdpb.TxnOp{Op: &kvdpb.TxnOp_Range{Range: &kvdpb.RangeOp{Start: sampleKey, End: sampleKeysEnd}}}
	opDeleteRange = &kvdpb.TxnOp{Op: &kvdpb.TxnOp_DeleteRange{DeleteRange: &kvdpb.DeleteRangeOp{Start: sampleKey, End: sampleKeysEnd}}}
	// falseCompare is false, so that the branch "otherwise" is executed.
	falseCompare     = &kvdpb.Compare{Key: sampleKey, Target: &kvdpb.Compare_Version{Version: 1 << 40}}
	unchangedCompare = &kvdpb.Compare{Key: sampleKey, Target: &kvdpb.Compare_Unchanged{Unchanged: &kvdpb.Unchanged{End: sampleKeysEnd}}}
)

func batchOfWrite(op *kvdpb.WriteOp) *kvdpb.BatchRequest {
	return &kvdpb.BatchRequest{Id: 1, Writes: []*kvdpb.WriteOp{op}}
}

func batchOfTxn(req *kvdpb.TxnRequest) *kvdpb.BatchRequest {
	data, err := req.MarshalVT()
	if err != nil {
		panic(err)
	}
	return batchOfWrite(&kvdpb.WriteOp{Op: &kvdpb.WriteOp_Txn{Txn: data}})
}

func withSampleKey(op *kvdpb.LockOp) *kvdpb.LockOp {
	op.Name = sampleKey
	return op
}

var (
	acquireOp      = withSampleKey(&kvdpb.LockOp{Op: &kvdpb.LockOp_Acquire{Acquire: &kvdpb.LockAcquire{TtlMs: 600_000, Shared: true}}})
	forceReleaseOp = withSampleKey(&kvdpb.LockOp{Op: &kvdpb.LockOp_Release{Release: &kvdpb.LockRelease{Force: true}}})
)

// requestSamples has a request for each permission that a method may need, by the method's name.
var requestSamples = map[string][]sample{
	kvdpb.KV_Batch_FullMethodName: {
		newSample(needWrite, "put", batchOfWrite(&kvdpb.WriteOp{Op: &kvdpb.WriteOp_Put{Put: samplePut}})),
		newSample(needReadWrite, "put prev", batchOfWrite(&kvdpb.WriteOp{Op: &kvdpb.WriteOp_Put{Put: samplePutPrev}})),
		newSample(needWrite, "delete", batchOfWrite(&kvdpb.WriteOp{Op: &kvdpb.WriteOp_Delete{Delete: &kvdpb.DeleteOp{Key: sampleKey}}})),
		newSample(needReadWrite, "delete prev", batchOfWrite(&kvdpb.WriteOp{Op: &kvdpb.WriteOp_Delete{Delete: &kvdpb.DeleteOp{Key: sampleKey, Prev: true}}})),
		newSample(needLock, "acquire", batchOfWrite(&kvdpb.WriteOp{Op: &kvdpb.WriteOp_Lock{Lock: acquireOp}})),
		newSample(needRead, "get", &kvdpb.BatchRequest{Id: 1, Gets: []*kvdpb.GetOp{sampleGet}}),
		newShardSample(needRead, "read keys", func(h *kvdpb.Header) proto.Message {
			return &kvdpb.BatchRequest{Id: 1, Reads: []*kvdpb.ShardRead{{Header: h, Keys: [][]byte{sampleKey}}}}
		}),
		newShardSample(needReadRange, "read range", func(h *kvdpb.Header) proto.Message {
			return &kvdpb.BatchRequest{Id: 1, Reads: []*kvdpb.ShardRead{{Header: h, Start: sampleKey, End: sampleKeysEnd, Limit: 1}}}
		}),
		newShardSample(needReadWrite, "txn", func(h *kvdpb.Header) proto.Message {
			req := batchOfTxn(&kvdpb.TxnRequest{Compares: []*kvdpb.Compare{falseCompare}, Then: []*kvdpb.TxnOp{opPut}})
			req.Header = h
			return req
		}),
		{
			name:  "keep alive",
			needs: needOwnLease,
			request: func(w *testNode) proto.Message {
				return &kvdpb.BatchRequest{Id: 1, Header: &kvdpb.Header{Shard: w.shard}, KeepAlive: []uint64{w.lease}}
			},
		},
	},
	kvdpb.KV_Put_FullMethodName: {
		newSample(needWrite, "", &kvdpb.PutRequest{Op: samplePut}), newSample(needReadWrite, "prev", &kvdpb.PutRequest{Op: samplePutPrev}),
	},
	kvdpb.KV_Get_FullMethodName: {newSample(needRead, "", &kvdpb.GetRequest{Op: sampleGet})},
	kvdpb.KV_Delete_FullMethodName: {
		newSample(needWrite, "", &kvdpb.DeleteRequest{Op: &kvdpb.DeleteOp{Key: sampleKey}}),
		newSample(needReadWrite, "prev", &kvdpb.DeleteRequest{Op: &kvdpb.DeleteOp{Key: sampleKey, Prev: true}}),
	},
	kvdpb.KV_DeleteRange_FullMethodName: {newShardSample(needWriteRange, "", func(h *kvdpb.Header) proto.Message {
		return &kvdpb.DeleteRangeRequest{Header: h, Start: sampleKey, End: sampleKeysEnd}
	})},
	kvdpb.KV_Txn_FullMethodName: {
		newSample(needWrite, "put", &kvdpb.TxnRequest{Then: []*kvdpb.TxnOp{opPut}}),
		newSample(needWrite, "delete", &kvdpb.TxnRequest{Then: []*kvdpb.TxnOp{opDelete}}),
		newSample(needReadWrite, "put prev", &kvdpb.TxnRequest{Then: []*kvdpb.TxnOp{opPutPrev}}),
		newSample(needRead, "get", &kvdpb.TxnRequest{Then: []*kvdpb.TxnOp{opGet}}),
		newSample(needRead, "compare", &kvdpb.TxnRequest{Compares: []*kvdpb.Compare{falseCompare}}),
		newSample(needReadWrite, "else put", &kvdpb.TxnRequest{Compares: []*kvdpb.Compare{falseCompare}, Otherwise: []*kvdpb.TxnOp{opPut}}),
		newSample(needReadWrite, "put, else get", &kvdpb.TxnRequest{Then: []*kvdpb.TxnOp{opPut}, Otherwise: []*kvdpb.TxnOp{opGet}}),
		newShardSample(needReadRange, "range", func(h *kvdpb.Header) proto.Message {
			return &kvdpb.TxnRequest{Header: h, Then: []*kvdpb.TxnOp{opRange}}
		}),
		newShardSample(needReadRange, "unchanged", func(h *kvdpb.Header) proto.Message {
			return &kvdpb.TxnRequest{Header: h, Compares: []*kvdpb.Compare{unchangedCompare}}
		}),
		newShardSample(needWriteRange, "delete range", func(h *kvdpb.Header) proto.Message {
			return &kvdpb.TxnRequest{Header: h, Then: []*kvdpb.TxnOp{opDeleteRange}}
		}),
		newSample(needFencedWrite, "fence", &kvdpb.TxnRequest{Fences: []*kvdpb.Fence{{Name: sampleKey, Token: 1}}, Then: []*kvdpb.TxnOp{opPut}}).
			failsWith(kvdpb.Reason_REASON_FENCED),
	},
	kvdpb.KV_Range_FullMethodName: {
		newShardSample(needReadRange, "", func(h *kvdpb.Header) proto.Message {
			return &kvdpb.RangeRequest{Header: h, Start: sampleKey, End: sampleKeysEnd}
		}),
		newShardSample(needReadRange, "count", func(h *kvdpb.Header) proto.Message {
			return &kvdpb.RangeRequest{Header: h, Start: sampleKey, End: sampleKeysEnd, CountOnly: true}
		}),
	},
	kvdpb.KV_History_FullMethodName: {newSample(needRead, "", &kvdpb.HistoryRequest{Key: sampleKey})},
	kvdpb.KV_Hold_FullMethodName: {
		newShardSample(needRead, "", func(h *kvdpb.Header) proto.Message {
			return &kvdpb.HoldRequest{Header: h, Hold: 7, Keys: [][]byte{sampleKey}, ForMs: 1, Patient: true}
		}),
		newShardSample(needReadRange, "range", func(h *kvdpb.Header) proto.Message {
			return &kvdpb.HoldRequest{Header: h, Hold: 7, Ranges: []*kvdpb.KeyRange{{Start: sampleKey, End: sampleKeysEnd}}, ForMs: 1, Patient: true}
		}),
		newShardSample(needLogin, "end", func(h *kvdpb.Header) proto.Message { return &kvdpb.HoldRequest{Header: h, Hold: 7} }),
	},
	kvdpb.KV_Confirm_FullMethodName: {
		newShardSample(needRead, "keys", func(h *kvdpb.Header) proto.Message {
			return &kvdpb.ConfirmRequest{Header: h, Revision: 1, Keys: [][]byte{sampleKey}}
		}),
		newShardSample(needReadRange, "range", func(h *kvdpb.Header) proto.Message {
			return &kvdpb.ConfirmRequest{Header: h, Revision: 1, Start: sampleKey, End: sampleKeysEnd}
		}),
	},
	kvdpb.KV_Watch_FullMethodName: {newShardSample(needReadRange, "", func(h *kvdpb.Header) proto.Message {
		return &kvdpb.WatchRequest{Header: h, Request: &kvdpb.WatchRequest_Create{Create: &kvdpb.WatchCreate{Watch: 1, Start: sampleKey, End: sampleKeysEnd}}}
	})},
	kvdpb.KV_Compact_FullMethodName: {newShardSample(needOperate, "", func(h *kvdpb.Header) proto.Message {
		return &kvdpb.CompactRequest{Header: h, KeepMs: 1e9}
	})},
	kvdpb.KV_ListTxns_FullMethodName:    {newShardSample(needLogin, "", func(h *kvdpb.Header) proto.Message { return &kvdpb.ListTxnsRequest{Header: h} })},
	kvdpb.KV_ResolveTxns_FullMethodName: {newShardSample(needOperate, "", func(h *kvdpb.Header) proto.Message { return &kvdpb.ResolveTxnsRequest{Header: h} })},
	kvdpb.KV_Memo_FullMethodName:        {newSample(needLogin, "", &kvdpb.MemoRequest{Name: sampleKey})},
	kvdpb.KV_Settle_FullMethodName: {newSample(needLogin, "", &kvdpb.SettleRequest{ClientId: 7, Seq: 1, FirstRev: 1, Key: sampleKey}).
		failsWith(kvdpb.Reason_REASON_REQUEST_EXPIRED)},

	kvdpb.Cluster_GetMap_FullMethodName:        {newSample(needLogin, "", &kvdpb.GetMapRequest{})},
	kvdpb.Cluster_NodeStatus_FullMethodName:    {newSample(needView, "", &kvdpb.NodeStatusRequest{})},
	kvdpb.Cluster_GetSamples_FullMethodName:    {newSample(needView, "", &kvdpb.GetSamplesRequest{})},
	kvdpb.Cluster_GetTop_FullMethodName:        {newSample(needOperate, "", &kvdpb.GetTopRequest{})},
	kvdpb.Cluster_CheckDisk_FullMethodName:     {newSample(needOperate, "", &kvdpb.CheckDiskRequest{})},
	kvdpb.Cluster_ShardRevision_FullMethodName: {newSample(needCompareData, "", &kvdpb.ShardRevisionRequest{Shard: 1})},
	kvdpb.Cluster_Digest_FullMethodName:        {newSample(needCompareData, "", &kvdpb.DigestRequest{Shard: 1, Revision: 1})},
	kvdpb.Cluster_GetState_FullMethodName:      {newSample(needView, "", &kvdpb.GetStateRequest{})},
	kvdpb.Cluster_SetWish_FullMethodName:       {newSample(needOperate, "", &kvdpb.SetWishRequest{Nodes: []string{"n1"}, DryRun: true})},
	kvdpb.Cluster_SetPolicy_FullMethodName:     {newSample(needOperate, "", &kvdpb.SetPolicyRequest{DryRun: true})},
	kvdpb.Cluster_FinishUpgrade_FullMethodName: {newSample(needOperate, "", &kvdpb.FinishUpgradeRequest{})},
	kvdpb.Cluster_CreateSpace_FullMethodName:   {newSample(needOperate, "", &kvdpb.CreateSpaceRequest{Name: kvdpb.DefaultSpace})},
	kvdpb.Cluster_SetShards_FullMethodName:     {newSample(needOperate, "", &kvdpb.SetShardsRequest{Add: 1, DryRun: true})},

	relaypb.Relay_Connect_FullMethodName: {newSample(needLogin, "", &relaypb.Chunk{Node: "n1"})},

	kvdpb.Lease_Grant_FullMethodName: {newSample(needAnyWriteOrLock, "", &kvdpb.LeaseGrantRequest{Slot: uint32(slot.Of(sampleKey)), TtlMs: 600_000})},
	kvdpb.Lease_Revoke_FullMethodName: {{needs: needOwnLease, request: func(w *testNode) proto.Message {
		return &kvdpb.LeaseRevokeRequest{Lease: w.grantLease()}
	}}},
	kvdpb.Lease_Get_FullMethodName:  {{needs: needReadLease, request: func(w *testNode) proto.Message { return &kvdpb.LeaseGetRequest{Lease: w.lease} }}},
	kvdpb.Lease_Keys_FullMethodName: {newShardSample(needLogin, "", func(h *kvdpb.Header) proto.Message { return &kvdpb.LeaseKeysRequest{Header: h, Lease: 1} })},
	kvdpb.Lease_List_FullMethodName: {newShardSample(needLogin, "", func(h *kvdpb.Header) proto.Message { return &kvdpb.LeaseListRequest{Header: h} })},

	kvdpb.Lock_Write_FullMethodName: {
		newSample(needLock, "acquire", &kvdpb.LockRequest{Op: acquireOp}),
		newSample(needOperate, "by force", &kvdpb.LockRequest{Op: forceReleaseOp}).failsWith(kvdpb.Reason_REASON_NOT_HELD),
	},
	kvdpb.Lock_Await_FullMethodName:   {newSample(needLock, "", &kvdpb.LockAwaitRequest{Name: sampleKey, Token: 1})},
	kvdpb.Lock_Observe_FullMethodName: {newSample(needLock, "", &kvdpb.LockObserveRequest{Name: sampleKey})},
	kvdpb.Lock_Get_FullMethodName:     {newSample(needLock, "", &kvdpb.LockGetRequest{Name: sampleKey})},
	kvdpb.Lock_List_FullMethodName:    {newShardSample(needLogin, "", func(h *kvdpb.Header) proto.Message { return &kvdpb.LockListRequest{Header: h} })},

	kvdpb.Queue_Take_FullMethodName: {
		newSample(needReadRange, "empty", &kvdpb.QueueTakeRequest{Queue: []byte("{shop}/empty"), Count: 1, HideMs: 60_000}),
		{needs: needReadWriteRange, request: func(w *testNode) proto.Message {
			return &kvdpb.QueueTakeRequest{Queue: w.pushMessage(), Count: 1, HideMs: 60_000}
		}},
	},
	kvdpb.Queue_Depth_FullMethodName: {newSample(needReadRange, "", &kvdpb.QueueDepthRequest{Queue: []byte("{shop}/empty")})},
	kvdpb.Queue_Await_FullMethodName: {{needs: needReadRange, request: func(w *testNode) proto.Message {
		return &kvdpb.QueueAwaitRequest{Queue: w.pushMessage()}
	}}},

	kvdpb.Recovery_Inspect_FullMethodName: {newSample(needOperate, "", &kvdpb.InspectRequest{})},
	kvdpb.Recovery_Plan_FullMethodName:    {newSample(needOperate, "", &kvdpb.PlanRequest{}).failsWith(kvdpb.Reason_REASON_REFUSED)},
	kvdpb.Recovery_Recover_FullMethodName: {newSample(needOperate, "", &kvdpb.RecoverRequest{}).failsWith(kvdpb.Reason_REASON_REFUSED)},

	kvdpb.Backup_HoldHistory_FullMethodName: {newShardSample(needBackup, "", func(h *kvdpb.Header) proto.Message {
		return &kvdpb.HoldHistoryRequest{Header: h, Id: 7, TtlMs: 1}
	})},
	// These fail because the shard has data.
	kvdpb.Backup_CloseShard_FullMethodName: {newShardSample(needAdmin, "", func(h *kvdpb.Header) proto.Message {
		return &kvdpb.CloseShardRequest{Header: h}
	}).failsWith(kvdpb.Reason_REASON_REFUSED)},
	kvdpb.Backup_AdvanceRevision_FullMethodName: {newShardSample(needAdmin, "", func(h *kvdpb.Header) proto.Message {
		return &kvdpb.AdvanceRevisionRequest{Header: h}
	})},
	kvdpb.Backup_Import_FullMethodName: {newShardSample(needAdmin, "", func(h *kvdpb.Header) proto.Message {
		return &kvdpb.ImportRequest{Header: h}
	}).failsWith(kvdpb.Reason_REASON_REFUSED)},
	kvdpb.Backup_OpenShard_FullMethodName: {newShardSample(needAdmin, "", func(h *kvdpb.Header) proto.Message {
		return &kvdpb.OpenShardRequest{Header: h}
	}).failsWith(kvdpb.Reason_REASON_REFUSED)},
	kvdpb.Backup_NoteArchive_FullMethodName:  {newSample(needBackup, "", &kvdpb.NoteArchiveRequest{Note: &kvdpb.ArchiveNote{Archive: "/backups", Revision: 1}})},
	kvdpb.Backup_ListArchives_FullMethodName: {newSample(needView, "", &kvdpb.ListArchivesRequest{})},

	grpc_health_v1.Health_Check_FullMethodName: {newSample(needNothing, "", &grpc_health_v1.HealthCheckRequest{})},
	grpc_health_v1.Health_List_FullMethodName:  {newSample(needNothing, "", &grpc_health_v1.HealthListRequest{})},
	grpc_health_v1.Health_Watch_FullMethodName: {newSample(needNothing, "", &grpc_health_v1.HealthCheckRequest{})},
	grpc_reflection_v1.ServerReflection_ServerReflectionInfo_FullMethodName: {newSample(needLogin, "", &grpc_reflection_v1.ServerReflectionRequest{
		MessageRequest: &grpc_reflection_v1.ServerReflectionRequest_ListServices{},
	})},
	grpc_reflection_v1alpha.ServerReflection_ServerReflectionInfo_FullMethodName: {newSample(needLogin, "", &grpc_reflection_v1.ServerReflectionRequest{
		MessageRequest: &grpc_reflection_v1.ServerReflectionRequest_ListServices{},
	})},

	kvdpb.Access_WhoAmI_FullMethodName:           {newSample(needNothing, "", &kvdpb.WhoAmIRequest{})},
	kvdpb.Access_GetAccessRecords_FullMethodName: {newSample(needBackup, "", &kvdpb.GetAccessRecordsRequest{})},
	kvdpb.Access_GetAccess_FullMethodName:        {newSample(needAdmin, "", &kvdpb.GetAccessRequest{})},
	kvdpb.Access_GetCallers_FullMethodName:       {newSample(needView, "", &kvdpb.GetCallersRequest{})},
	kvdpb.Access_GetQuotas_FullMethodName:        {newSample(needView, "", &kvdpb.GetQuotasRequest{})},
	kvdpb.Access_ChangeAccess_FullMethodName: {
		newSample(needAdmin, "rights", setAuthModeRequest(kvdpb.AccessState_RIGHTS_ON)), newSample(needOperate, "quota", setQuotaRequest("far/", 1)),
	},
}
