package sim

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"regexp"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
)

// This file has the calls of TestTwoWorlds. The random numbers are the same in both worlds, and so are the calls.

// callGenerator generates one random call of mallory. All of its keys are in one slot.
type callGenerator struct {
	*rand.Rand
	world    *world
	ctx      context.Context
	tag      string
	prefixes []string // key prefixes to draw from
	header   *kvdpb.Header
}

// randomCall makes a random request as mallory, and returns the request and the response as text.
func (w *world) randomCall(r *rand.Rand) string {
	tag := randomElement(r, w.tags...)
	// In half of the calls, mallory uses only keys with full access.
	kinds := randomElement(r, []string{"app/"}, []string{"app/", "app/", "drop/", "secret/"})
	d := callGenerator{r, w, w.contextWithToken(w.userToken), tag, kinds, &kvdpb.Header{Shard: w.shardOfTag[tag]}}
	return randomElement(r, callGenerator.callBatch, callGenerator.callBatch, callGenerator.callTxn, callGenerator.callTxn,
		callGenerator.callRange, callGenerator.callHistory, callGenerator.callConfirm, callGenerator.callHold, callGenerator.callShardRead,
		callGenerator.callDeleteRange, callGenerator.callSettle, callGenerator.callLease,
		callGenerator.callLease, callGenerator.callLock, callGenerator.callLock, callGenerator.operatorLists)(d)
}

// callAndDescribe makes a unary request, and returns the request and the response as text.
func callAndDescribe[Q, A proto.Message](d callGenerator, call func(context.Context, Q, ...grpc.CallOption) (A, error), req Q) string {
	asked := d.world.describe(req)
	resp, err := call(d.ctx, req)
	if err == nil {
		return asked + " -> " + d.world.describe(resp)
	}
	for _, detail := range status.Convert(err).Details() {
		return asked + " -> " + d.world.describe(detail.(proto.Message))
	}
	return asked + " -> " + err.Error()
}

// randomKey returns a random key with one of the prefixes.
func (d callGenerator) randomKey() []byte {
	return []byte(randomElement(d.Rand, d.prefixes...) + d.tag + fmt.Sprint(d.IntN(keysPerPrefix)))
}

// randomRange returns a random range. It may include keys that mallory may not read.
func (d callGenerator) randomRange() (start, end []byte) {
	if len(d.prefixes) == 1 {
		return []byte("app/"), []byte("app0")
	}
	bounds := []string{"", "app/", "app/" + d.tag + "1", "app0", "drop/", "drop0", "secret/", "secret0"}
	from := d.IntN(len(bounds))
	return []byte(bounds[from]), []byte(bounds[from:][d.IntN(len(bounds)-from)])
}

func (d callGenerator) randomPut() *kvdpb.PutOp {
	op := &kvdpb.PutOp{Key: d.randomKey(), Value: fmt.Append(nil, d.IntN(100)), Prev: d.IntN(3) == 0}
	if d.IntN(5) == 0 {
		op.Lease = d.randomLeaseID()
	}
	return op
}

func (d callGenerator) randomDelete() *kvdpb.DeleteOp {
	return &kvdpb.DeleteOp{Key: d.randomKey(), Prev: d.IntN(3) == 0}
}

// callBatch sends several operations in one message. Some of them may be allowed, and others not.
func (d callGenerator) callBatch() string {
	req := &kvdpb.BatchRequest{Id: 1, Header: d.header, Wait: true}
	used := make(map[string]bool)
	for range d.IntN(4) {
		op := &kvdpb.WriteOp{}
		switch d.IntN(4) {
		case 0, 1:
			put := d.randomPut()
			if d.IntN(4) == 0 {
				put.IfRevision = new(uint64)
			}
			op.Op = &kvdpb.WriteOp_Put{Put: put}
		case 2:
			op.Op = &kvdpb.WriteOp_Delete{Delete: d.randomDelete()}
		default:
			op.Op = &kvdpb.WriteOp_Lock{Lock: d.randomLockOp()}
		}

		// The operations of a message have no order, so each must have its own key.
		if key := string(op.GetPut().GetKey()) + string(op.GetDelete().GetKey()); !used[key] {
			req.Writes = append(req.Writes, op)
			used[key] = key != ""
		}
	}

	for range d.IntN(4) {
		req.Gets = append(req.Gets, &kvdpb.GetOp{Key: d.randomKey(), Instant: d.IntN(3) == 0})
	}
	if d.IntN(3) == 0 || len(req.Writes)+len(req.Gets) == 0 {
		req.KeepAlive = []uint64{d.randomLeaseID(), d.randomLeaseID()}
	}
	return d.sendBatch(req)
}

func (d callGenerator) callShardRead() string {
	op := &kvdpb.ShardRead{Header: d.header, CheckOnly: d.IntN(3) == 0, LocateChange: d.IntN(2) == 0}
	op.Start, op.End = d.randomRange()
	if d.IntN(2) == 0 {
		op.Keys = [][]byte{d.randomKey()}
	}
	if d.IntN(2) == 0 {
		op.Since = new(randomElement(d.Rand, d.world.oldestRevision, d.world.newestRevision))
	}
	return d.sendBatch(&kvdpb.BatchRequest{Id: 1, Wait: true, Reads: []*kvdpb.ShardRead{op}})
}

func (d callGenerator) sendBatch(req *kvdpb.BatchRequest) string {
	return callAndDescribe(d, func(ctx context.Context, req *kvdpb.BatchRequest, _ ...grpc.CallOption) (*kvdpb.BatchResponse, error) {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		s, err := d.world.kvClient.Batch(ctx)
		if err == nil {
			err = s.Send(req)
		}
		if err != nil {
			return nil, err
		}
		return s.Recv()
	}, req)
}

// callTxn executes a transaction. Its keys are on one shard, but its ranges are on both.
func (d callGenerator) callTxn() string {
	req := &kvdpb.TxnRequest{Header: d.header}
	for range d.IntN(3) {
		c := &kvdpb.Compare{Key: d.randomKey(), Relation: randomElement(d.Rand, kvdpb.Relation_RELATION_EQUAL, kvdpb.Relation_RELATION_LESS)}
		switch d.IntN(3) {
		case 0:
			c.Target = &kvdpb.Compare_Value{Value: fmt.Append(nil, d.IntN(100))}
		case 1:
			c.Target = &kvdpb.Compare_Version{Version: d.Uint64N(3)}
		default:
			start, end := d.randomRange()
			c.Key = start
			c.Relation = 0
			c.Target = &kvdpb.Compare_Unchanged{Unchanged: &kvdpb.Unchanged{End: end, Since: d.world.newestRevision}}
		}
		req.Compares = append(req.Compares, c)
	}

	req.Then, req.Otherwise = d.randomTxnOps(), d.randomTxnOps()
	if d.IntN(8) == 0 {
		req.Fences = []*kvdpb.Fence{{Name: d.randomKey(), Token: d.randomLockToken()}}
	}
	return callAndDescribe(d, d.world.kvClient.Txn, req)
}

func (d callGenerator) randomTxnOps() (ops []*kvdpb.TxnOp) {
	for range d.IntN(3) {
		op := &kvdpb.TxnOp{}
		start, end := d.randomRange()
		switch d.IntN(6) {
		case 0, 1:
			op.Op = &kvdpb.TxnOp_Put{Put: d.randomPut()}
		case 2:
			op.Op = &kvdpb.TxnOp_Delete{Delete: d.randomDelete()}
		case 3:
			op.Op = &kvdpb.TxnOp_Get{Get: &kvdpb.GetOp{Key: d.randomKey()}}
		case 4:
			op.Op = &kvdpb.TxnOp_Range{Range: &kvdpb.RangeOp{Start: start, End: end, CountOnly: d.IntN(2) == 0}}
		default:
			op.Op = &kvdpb.TxnOp_DeleteRange{DeleteRange: &kvdpb.DeleteRangeOp{Start: start, End: end}}
		}
		ops = append(ops, op)
	}
	return ops
}

func (d callGenerator) callRange() string {
	start, end := d.randomRange()
	return callAndDescribe(d, func(ctx context.Context, req *kvdpb.RangeRequest, _ ...grpc.CallOption) (*kvdpb.RangeResponse, error) {
		s, err := d.world.kvClient.Range(ctx, req)
		merged := new(kvdpb.RangeResponse)
		for err == nil {
			var page *kvdpb.RangeResponse
			page, err = s.Recv()
			if err == nil {
				proto.Merge(merged, page)
			}
		}

		if errors.Is(err, io.EOF) {
			return merged, nil
		}
		return nil, err
	}, &kvdpb.RangeRequest{
		Header:    d.header,
		Start:     start,
		End:       end,
		Limit:     d.Uint64N(3),
		Reverse:   d.IntN(2) == 0,
		KeysOnly:  d.IntN(2) == 0,
		CountOnly: d.IntN(3) == 0,
	})
}

func (d callGenerator) callHistory() string {
	return callAndDescribe(d, d.world.kvClient.History, &kvdpb.HistoryRequest{Key: d.randomKey()})
}

func (d callGenerator) callConfirm() string {
	req := &kvdpb.ConfirmRequest{Header: d.header, Revision: randomElement(d.Rand, d.world.oldestRevision, d.world.newestRevision)}
	req.Start, req.End = d.randomRange()
	if d.IntN(2) == 0 {
		req.Keys = [][]byte{d.randomKey()}
	}
	return callAndDescribe(d, d.world.kvClient.Confirm, req)
}

func (d callGenerator) callHold() string {
	start, end := d.randomRange()
	return callAndDescribe(d, d.world.kvClient.Hold, &kvdpb.HoldRequest{
		Header:    d.header,
		Hold:      5,
		Keys:      [][]byte{d.randomKey()},
		Ranges:    []*kvdpb.KeyRange{{Start: start, End: end}},
		Exclusive: d.IntN(2) == 0,
		ForMs:     1,
		Patient:   true,
	})
}

func (d callGenerator) callDeleteRange() string {
	start, end := d.randomRange()
	return callAndDescribe(d, d.world.kvClient.DeleteRange, &kvdpb.DeleteRangeRequest{Header: d.header, Start: start, End: end, Limit: d.Uint32N(3)})
}

// callSettle attempts a write, and then queries its outcome. The second request may name another key of the same slot.
func (d callGenerator) callSettle() string {
	d.world.seq++
	attempt := &kvdpb.Attempt{ClientId: 5, Seq: d.world.seq, FirstRev: d.world.newestRevision}
	op := &kvdpb.PutOp{Key: d.randomKey(), Value: []byte("settled")}
	first := callAndDescribe(d, d.world.kvClient.Put, &kvdpb.PutRequest{Header: d.header, Attempt: attempt, Op: op})
	return first + "; " + callAndDescribe(d, d.world.kvClient.Settle, &kvdpb.SettleRequest{
		Header:   d.header,
		ClientId: 5,
		Seq:      d.world.seq,
		FirstRev: d.world.newestRevision,
		Key:      d.randomKey(),
	})
}

// randomLeaseID returns a lease of mallory, or a random id that may belong to a lease of root.
func (d callGenerator) randomLeaseID() uint64 {
	if len(d.world.leases) > 0 && d.IntN(2) == 0 {
		return randomElement(d.Rand, d.world.leases...)
	}
	return d.Uint64N(hiddenSlots)<<50 | d.Uint64N(20) + 1
}

func (d callGenerator) callLease() string {
	id := d.randomLeaseID()
	switch d.IntN(5) {
	case 0:
		req := &kvdpb.LeaseGrantRequest{Slot: uint32(slot.Of([]byte("app/" + d.tag))), TtlMs: 3_600_000}
		return callAndDescribe(d, func(ctx context.Context, req *kvdpb.LeaseGrantRequest, _ ...grpc.CallOption) (*kvdpb.LeaseGrantResponse, error) {
			resp, err := d.world.leaseClient.Grant(ctx, req)
			if err == nil {
				d.world.leases = append(d.world.leases, resp.Lease)
			}
			return resp, err
		}, req)

	case 1:
		return callAndDescribe(d, d.world.leaseClient.Revoke, &kvdpb.LeaseRevokeRequest{Lease: id})
	case 2:
		return callAndDescribe(d, d.world.leaseClient.Get, &kvdpb.LeaseGetRequest{Lease: id})
	case 3:
		return callAndDescribe(d, d.world.leaseClient.Keys, &kvdpb.LeaseKeysRequest{Header: d.header, Lease: id})
	default:
		return callAndDescribe(d, d.world.leaseClient.List, &kvdpb.LeaseListRequest{Header: d.header, Limit: d.Uint32N(3)})
	}
}

func (d callGenerator) randomLockOp() *kvdpb.LockOp {
	op := &kvdpb.LockOp{Name: d.randomKey()}
	switch d.IntN(4) {
	case 0, 1:
		op.Op = &kvdpb.LockOp_Acquire{Acquire: &kvdpb.LockAcquire{TtlMs: 3_600_000, Try: true, Shared: d.IntN(2) == 0}}
	case 2:
		op.Op = &kvdpb.LockOp_Release{Release: &kvdpb.LockRelease{Token: d.randomLockToken()}}
	default:
		op.Op = &kvdpb.LockOp_Update{Update: &kvdpb.LockUpdate{Token: d.randomLockToken(), Value: []byte("x")}}
	}
	return op
}

// randomLockToken returns the token of a lock that mallory has acquired.
func (d callGenerator) randomLockToken() uint64 {
	if len(d.world.lockTokens) == 0 {
		return 1
	}
	return randomElement(d.Rand, d.world.lockTokens...)
}

func (d callGenerator) callLock() string {
	switch d.IntN(4) {
	case 0:
		op := d.randomLockOp()
		if rel := op.GetRelease(); rel != nil {
			rel.Force = d.IntN(2) == 0
		}
		return callAndDescribe(d, d.world.lockClient.Write, &kvdpb.LockRequest{Op: op})
	case 1:
		return callAndDescribe(d, d.world.lockClient.Get, &kvdpb.LockGetRequest{Name: d.randomKey()})
	case 2:
		return callAndDescribe(d, d.world.lockClient.Await, &kvdpb.LockAwaitRequest{Name: d.randomKey(), Token: d.randomLockToken()})
	default:
		return callAndDescribe(d, d.world.lockClient.List, &kvdpb.LockListRequest{Header: d.header, Limit: d.Uint32N(3)})
	}
}

// operatorLists requests a list that operators use.
func (d callGenerator) operatorLists() string {
	if d.IntN(2) == 0 {
		return callAndDescribe(d, kvdpb.NewClusterClient(d.world.cluster.Conn("n1")).NodeStatus, &kvdpb.NodeStatusRequest{})
	}
	time.Sleep(time.Second) // let all shards execute their parts of the last transaction
	return callAndDescribe(d, d.world.kvClient.ListTxns, &kvdpb.ListTxnsRequest{Header: d.header})
}

// varyingFields are response fields that may differ between the worlds. They depend only on clocks, and on numbers that
// all users of a shard share.
var varyingFields = map[protoreflect.Name]bool{"header": true, "present": true, "since": true, "left_ms": true}

// largeNumber matches a revision, or an id made from one, in an error message.
var largeNumber = regexp.MustCompile(`\d{7,}`)

// describe returns a message as text, without varyingFields. Large numbers are replaced by names that are the same in
// both worlds.
func (w *world) describe(m proto.Message) string {
	var b strings.Builder
	w.describeValue(&b, protoreflect.ValueOfMessage(m.ProtoReflect()), nil)
	return string(m.ProtoReflect().Descriptor().Name()) + b.String()
}

func (w *world) describeValue(b *strings.Builder, v protoreflect.Value, f protoreflect.FieldDescriptor) {
	switch x := v.Interface().(type) {
	case protoreflect.Message:
		b.WriteString("{")
		fields := x.Descriptor().Fields()
		for i := range fields.Len() {
			if f := fields.Get(i); x.Has(f) && !varyingFields[f.Name()] {
				b.WriteString(string(f.Name()) + ":")
				w.describeValue(b, x.Get(f), f)
				b.WriteString(" ")
			}
		}
		b.WriteString("}")

	case protoreflect.List:
		b.WriteString("[")
		for i := range x.Len() {
			w.describeValue(b, x.Get(i), f)
			b.WriteString(" ")
		}
		b.WriteString("]")

	case uint64:
		w.describeNumber(b, x, f.Name())
	case protoreflect.EnumNumber:
		b.WriteString(string(f.Enum().Values().ByNumber(x).Name()))
	case string:
		b.WriteString(largeNumber.ReplaceAllString(x, "#"))
	case []byte:
		fmt.Fprintf(b, "%q", x)
	default:
		fmt.Fprint(b, x)
	}
}

// describeNumber writes a number. Leases and tokens get names, numbered in the order in which mallory first sees
// them.
func (w *world) describeNumber(b *strings.Builder, x uint64, field protoreflect.Name) {
	kind := string(field)
	if kind == "keep_alive" {
		kind = "lease"
	}
	switch {
	case x < 1e7:
		fmt.Fprint(b, x)
	case kind != "lease" && kind != "token":
		b.WriteString("#")
	default:
		if w.names[x] == "" {
			w.names[x] = fmt.Sprint(kind, len(w.names))
			if kind == "token" {
				w.lockTokens = append(w.lockTokens, x)
			}
		}
		b.WriteString(w.names[x])
	}
}
