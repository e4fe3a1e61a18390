package kvdpb

import (
	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/proto/limits"
	"github.com/kvd-io/kvd/proto/queue"
)

// Clients and nodes must measure a response alike, because a node compares it with the client's Header.grant.

// ItemBytes is the memory of the structs for one decoded key, message, ticket or result.
const ItemBytes = 128

// listedLeaseBytes is the memory for each lease of a list: its message, its client.LeaseInfo, and its JSON.
const listedLeaseBytes = 512

// MemoryBytes returns the memory of a decoded key, which may be nil.
func (x *KeyValue) MemoryBytes() int {
	if x == nil {
		return 0
	}
	return ItemBytes + len(x.Key) + len(x.Value)
}

// MemoryOfKeys returns the memory of decoded keys.
func MemoryOfKeys(kvs []*KeyValue) (bytes int) {
	for _, kv := range kvs {
		bytes += kv.MemoryBytes()
	}
	return bytes
}

// MemoryBytes returns the memory of the keys that a transaction returns. x may be nil.
func (x *TxnResponse) MemoryBytes() (bytes int) {
	for _, result := range x.GetResults() {
		bytes += result.GetKv().MemoryBytes() + MemoryOfKeys(result.GetKvs())
	}
	return bytes
}

// MemoryOfResponse returns the memory of the decoded response to a unary RPC.
func MemoryOfResponse(response any) int {
	structs := 0
	switch r := response.(type) {
	case *TxnResponse:
		return r.MemoryBytes()
	case *HistoryResponse:
		structs = len(r.GetVersions()) * ItemBytes
	case *QueueTakeResponse:
		structs = len(r.GetMessages()) * ItemBytes
	case *LeaseListResponse:
		structs = len(r.GetLeases()) * listedLeaseBytes
	case *LeaseKeysResponse:
		structs = len(r.GetKeys()) * ItemBytes
	case *LockState:
		structs = len(r.GetTickets()) * ItemBytes
	case *LockListResponse:
		for _, lock := range r.GetLocks() {
			structs += (1 + len(lock.Tickets)) * ItemBytes
		}
	}
	message, _ := response.(proto.Message)
	return structs + proto.Size(message)
}

// Bound describes the largest response to a request. A client has to reserve that much unless the node observes grants; see
// level.ResponseGrants.
type Bound struct {
	// Bytes is 0 if the response has no keys, values or lists. A value in an etcd keyspace can exceed it by a factor of two.
	Bytes int
	// IsRead is set if any node accepts the request with a grant, even one that ignores it.
	IsRead bool
	// IsTake is set if the node fills the grant with messages, so that a larger one saves log entries.
	IsTake bool
}

// The largest responses of the previous release.
const (
	maxKeyItemBytes   = ItemBytes + limits.MaxKeyBytes
	maxValueItemBytes = maxKeyItemBytes + limits.MaxValueBytes
	// A page ends with the key that exceeds its size.
	firstPageBytes = 128<<10 + 2000*ItemBytes
	laterPageBytes = 512 << 10
	// streamWindowBytes is how much a node can send on a stream that its client does not read.
	streamWindowBytes = 1 << 20
	maxListBytes      = 4 << 20
	maxListedLeases   = 1000
	// takenDetailsBytes covers the ID, the name and the last error of a message.
	takenDetailsBytes = 4 << 10
	// depthBytes covers the counts of a queue, its last error and the worker that has reported it.
	depthBytes = 2 << 10
)

// BoundOfGet is the Bound of a get.
var BoundOfGet = Bound{Bytes: maxValueItemBytes, IsRead: true}

// BoundOfWrite returns the Bound of a put or a delete.
func BoundOfWrite(returnsPrev bool) Bound {
	if returnsPrev {
		return Bound{Bytes: maxValueItemBytes}
	}
	return Bound{}
}

// BoundOf returns the Bound of a request or a ShardRead. A request that it does not list is limited by a small grant.
func BoundOf(request any) Bound {
	switch r := request.(type) {
	case *GetRequest:
		return BoundOfGet
	case *PutRequest:
		return BoundOfWrite(r.GetOp().GetPrev())
	case *DeleteRequest:
		return BoundOfWrite(r.GetOp().GetPrev())
	case *TxnRequest:
		return Bound{Bytes: max(maxResultBytes(r.Then), maxResultBytes(r.Otherwise))}
	case *ShardRead:
		if !r.CheckOnly {
			return Bound{Bytes: maxPageBytes(max(r.Limit, uint64(len(r.Keys))), r.KeysOnly, firstPageBytes), IsRead: true}
		}
	case *RangeRequest:
		if !r.CountOnly {
			return Bound{Bytes: maxPageBytes(r.Limit, r.KeysOnly, streamWindowBytes+laterPageBytes), IsRead: true}
		}
	case *HistoryRequest:
		return Bound{Bytes: laterPageBytes + maxValueItemBytes, IsRead: true}
	case *LeaseListRequest:
		return Bound{Bytes: maxListedLeases * listedLeaseBytes, IsRead: true}
	case *LeaseGetRequest, *LeaseKeysRequest, *LockGetRequest, *LockListRequest:
		return Bound{Bytes: maxListBytes, IsRead: true}
	case *QueueDepthRequest:
		return Bound{Bytes: len(r.MoreQueues) * depthBytes, IsRead: true}
	case *QueueTakeRequest:
		count := int(min(r.Count, queue.MaxBatch))
		return Bound{Bytes: min(count*limits.MaxValueBytes, queue.MaxBatchBytes) + count*takenDetailsBytes, IsTake: true}
	}
	return Bound{}
}

// maxPageBytes returns the largest size of up to limit keys, if no key is added beyond fullBytes. A limit of 0 means none.
func maxPageBytes(limit uint64, keysOnly bool, fullBytes int) int {
	item := maxValueItemBytes
	if keysOnly {
		item = maxKeyItemBytes
	}
	if limit > 0 && limit <= uint64(fullBytes/item) {
		return int(limit) * item
	}
	return fullBytes + item
}

func maxResultBytes(branch []*TxnOp) (bytes int) {
	for _, op := range branch {
		switch r := op.GetRange(); {
		case op.GetGet() != nil, op.GetPut().GetPrev(), op.GetDelete().GetPrev():
			bytes += maxValueItemBytes
		case r != nil && !r.CountOnly:
			bytes += maxPageBytes(r.Limit, r.KeysOnly, limits.MaxTxnBytes)
		}
		bytes = min(bytes, limits.MaxTxnBytes)
	}
	return bytes
}
