package apis

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/proto/etcdpb"
	"github.com/kvd-io/kvd/test/harness/etcdclient"
)

func (w *Workload) connectEtcd() error {
	if w.kind.API != Etcd {
		return nil
	}
	opts := append(etcdclient.ReconnectOptions(), grpc.WithContextDialer(w.dial))
	if w.TLS != nil {
		opts = append(opts, grpc.WithTransportCredentials(credentials.NewTLS(w.TLS)))
	}

	for _, addr := range w.Addrs {
		conn, err := etcdclient.New(addr, opts...)
		if err != nil {
			return err
		}
		w.etcd = append(w.etcd, conn)
	}
	return nil
}

func (w *Workload) closeEtcd() {
	for _, conn := range w.etcd {
		_ = conn.Close() // it fails only if it is closed already
	}
}

func (r *round) etcdNode() *etcdclient.Conn {
	i := r.randomNode()
	r.logf("using %s", r.Addrs[i])
	return r.etcd[i]
}

func (r *round) withEtcdToken(ctx context.Context) context.Context {
	return metadata.AppendToOutgoingContext(ctx, "token", r.Token)
}

func classifyEtcd(err error) error {
	var class error
	switch code, text := status.Code(err), status.Convert(err).Message(); {
	case text == "etcdserver: no leader", code == codes.ResourceExhausted, strings.Contains(text, "while dialing"):
		class = errRejected
	case code == codes.Unavailable, code == codes.DeadlineExceeded, code == codes.Canceled:
		class = errUnknown
	case strings.HasSuffix(text, "has been compacted"):
		class = errCompacted
	case code == codes.NotFound, text == "mutex: session is expired", strings.HasPrefix(text, "election: no"):
		class = errNotFound
	default:
		return err
	}
	return fmt.Errorf("%w: %w", class, err)
}

// etcdKeys is a keyStore, which also checks compaction and reads of past revisions.
type etcdKeys struct {
	*round
	prefix, end []byte
	lease       int64 // 0: none
	lastRead    snapshot
}

func playEtcdKeys(ctx context.Context, r *round) error {
	ctx = r.withEtcdToken(ctx)
	keys := &etcdKeys{round: r, prefix: []byte(r.name + "/"), end: []byte(r.name + "0")}
	if r.isLast || r.oneIn(4) {
		return playKeys(ctx, r, keys)
	}

	// The gateway translates a chosen lease ID before and after each write.
	const ttl = time.Minute
	expiry := time.Now().Add(ttl)
	keys.lease = 1 + r.rng.Int64N(1<<40)
	err := r.request(ctx, "grant", func(ctx context.Context) error {
		_, err := etcdLock{round: r}.grant(ctx, keys.lease, ttl)
		return err
	})
	if err != nil {
		return err
	}

	err = playKeys(ctx, r, keys)
	if err != nil && !time.Now().Before(expiry) {
		err = fmt.Errorf("%w: the keys may have expired: %w", errUnknown, err)
	}
	return worstError(err, r.retry(ctx, "revoke", func(ctx context.Context) error {
		return ignore(etcdLock{round: r}.destroy(ctx, strconv.FormatInt(keys.lease, 16)), errNotFound)
	}))
}

func (e *etcdKeys) readAt(ctx context.Context, revision uint64) (snapshot, error) {
	resp, err := e.etcdNode().KV.Range(ctx, &etcdpb.RangeRequest{Key: e.prefix, RangeEnd: e.end, Revision: int64(revision)})
	s := snapshot{revision: uint64(resp.GetHeader().GetRevision())}
	for _, kv := range resp.GetKvs() {
		err = worstError(err, s.set(string(e.prefix), string(kv.Key), string(kv.Value), uint64(kv.ModRevision)))
	}
	return s, classifyEtcd(err)
}

func (e *etcdKeys) read(ctx context.Context) (snapshot, error) {
	if e.lastRead.revision > 1 && e.oneIn(3) {
		if err := e.checkHistory(ctx); err != nil && !isFault(err) {
			return snapshot{}, err
		}
	}

	s, err := e.readAt(ctx, 0)
	if err == nil {
		e.lastRead = s
	}
	return s, err
}

// checkHistory repeats the last read at its revision, sometimes after compacting everything before it.
func (e *etcdKeys) checkHistory(ctx context.Context) error {
	want := e.lastRead
	if e.oneIn(3) {
		if _, err := e.etcdNode().KV.Compact(ctx, &etcdpb.CompactionRequest{Revision: int64(want.revision)}); err != nil {
			return classifyEtcd(err)
		}
		if _, err := e.readAt(ctx, want.revision-1); err == nil {
			return fmt.Errorf("revision %d is readable after its compaction", want.revision-1)
		}
	}

	got, err := e.readAt(ctx, want.revision)
	if err == nil && (got.values != want.values || got.revisions != want.revisions) {
		return fmt.Errorf("a read of a past revision got %+v, want %+v", got, want)
	}
	return err
}

func (e *etcdKeys) apply(ctx context.Context, w keyWrite) error {
	if w.deletesAll() {
		_, err := e.etcdNode().KV.DeleteRange(ctx, &etcdpb.DeleteRangeRequest{Key: e.prefix, RangeEnd: e.end, PrevKv: e.oneIn(2)})
		return classifyEtcd(err)
	}

	txn := new(etcdpb.TxnRequest)
	for _, i := range w.keys {
		key := fmt.Appendf(nil, "%s%d", e.prefix, i)
		put := &etcdpb.PutRequest{Key: key, Value: []byte(w.value), Lease: e.lease, PrevKv: !e.oneIn(4)}
		op := &etcdpb.RequestOp{Request: &etcdpb.RequestOp_RequestPut{RequestPut: put}}
		if w.value == "" {
			op.Request = &etcdpb.RequestOp_RequestDeleteRange{RequestDeleteRange: &etcdpb.DeleteRangeRequest{Key: key, PrevKv: put.PrevKv}}
		}
		txn.Success = append(txn.Success, op)
	}
	if w.conditional {
		txn.Compare = []*etcdpb.Compare{{
			Key:         fmt.Appendf(nil, "%s%d", e.prefix, w.keys[0]),
			Target:      etcdpb.Compare_MOD,
			TargetUnion: &etcdpb.Compare_ModRevision{ModRevision: int64(w.expectedRevision)},
		}}
	}

	resp, err := e.etcdNode().KV.Txn(ctx, txn)
	if err == nil && !resp.Succeeded {
		return errConflict
	}
	return classifyEtcd(err)
}

// nextChange shares its stream with watches from the present, whose events must follow their Created headers.
func (e *etcdKeys) nextChange(ctx context.Context, since snapshot) (snapshot, error) {
	const resumedID = 1
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := e.etcdNode().Watch.Watch(ctx)
	if err != nil {
		return since, classifyEtcd(err)
	}
	for i, start := range []uint64{since.revision + 1, 0, 0} {
		create := &etcdpb.WatchCreateRequest{Key: e.prefix, RangeEnd: e.end, StartRevision: int64(start), WatchId: int64(resumedID + i)}
		_ = stream.Send(&etcdpb.WatchRequest{RequestUnion: &etcdpb.WatchRequest_CreateRequest{CreateRequest: create}}) // Recv returns the error
	}

	got := since
	createdAt := make(map[int64]int64)
	for {
		resp, err := stream.Recv()
		switch {
		case err != nil && got != since:
			return got, nil
		case err != nil:
			return got, classifyEtcd(err)
		case resp.CompactRevision != 0:
			return got, errCompacted
		case resp.Canceled:
			return got, fmt.Errorf("%w: %s", errRejected, resp.CancelReason)
		case resp.Created:
			createdAt[resp.WatchId] = resp.Header.Revision
		}

		for _, event := range resp.Events {
			if kv := event.Kv; resp.WatchId == resumedID {
				err = got.set(string(e.prefix), string(kv.Key), string(kv.Value), uint64(kv.ModRevision))
				time.AfterFunc(retryPause, cancel) // leaves time for the events of the other watches
			} else if kv.ModRevision <= createdAt[resp.WatchId] {
				err = fmt.Errorf("a watch that was created at revision %d got %v", createdAt[resp.WatchId], kv)
			}
			if err != nil {
				return got, err
			}
		}
	}
}

// etcdLock is a lockService that uses the Lock service or the Election service. IDs are lease IDs in hex, as in their keys.
type etcdLock struct {
	*round
	isElection bool
}

func playEtcdLocks(ctx context.Context, r *round) error {
	return playSessions(r.withEtcdToken(ctx), r, etcdLock{r, r.oneIn(2)}, 0)
}

func etcdLeaseID(id string) int64 {
	lease, _ := strconv.ParseInt(id, 16, 64) // open has formatted it
	return lease
}

func (e etcdLock) open(ctx context.Context) (string, error) {
	if e.oneIn(2) {
		return e.grant(ctx, e.rng.Int64(), sessionTTL)
	}
	return e.grant(ctx, 0, sessionTTL)
}

func (e etcdLock) grant(ctx context.Context, chosenID int64, ttl time.Duration) (string, error) {
	req := &etcdpb.LeaseGrantRequest{ID: chosenID, TTL: int64(ttl / time.Second)}
	resp, err := e.etcdNode().Lease.LeaseGrant(ctx, req)
	if req.ID != 0 && status.Code(err) == codes.FailedPrecondition {
		return "", errReservedID
	}
	return strconv.FormatInt(resp.GetID(), 16), classifyEtcd(err)
}

func (e etcdLock) renew(ctx context.Context, id string) error {
	stream, err := e.etcdNode().Lease.LeaseKeepAlive(ctx)
	if err != nil {
		return classifyEtcd(err)
	}
	_ = stream.Send(&etcdpb.LeaseKeepAliveRequest{ID: etcdLeaseID(id)}) // Recv returns the error
	resp, err := stream.Recv()
	if err == nil && resp.TTL <= 0 {
		return errNotFound
	}
	return classifyEtcd(err)
}

func (e etcdLock) destroy(ctx context.Context, id string) error {
	_, err := e.etcdNode().Lease.LeaseRevoke(ctx, &etcdpb.LeaseRevokeRequest{ID: etcdLeaseID(id)})
	return classifyEtcd(err)
}

// acquire waits until the holder's lease expires.
func (e etcdLock) acquire(ctx context.Context, id string) (uint64, error) {
	if e.isElection {
		resp, err := e.etcdNode().Election.Campaign(ctx, &etcdpb.CampaignRequest{Name: []byte(e.name), Lease: etcdLeaseID(id)})
		return uint64(resp.GetLeader().GetRev()), classifyEtcd(err)
	}
	resp, err := e.etcdNode().Lock.Lock(ctx, &etcdpb.LockRequest{Name: []byte(e.name), Lease: etcdLeaseID(id)})
	return uint64(resp.GetHeader().GetRevision()), classifyEtcd(err)
}

func (e etcdLock) release(ctx context.Context, id string, token uint64) error {
	key := []byte(e.name + "/" + id)
	if !e.isElection {
		_, err := e.etcdNode().Lock.Unlock(ctx, &etcdpb.UnlockRequest{Key: key})
		return classifyEtcd(err)
	}

	leader := &etcdpb.LeaderKey{Name: []byte(e.name), Key: key, Rev: int64(token), Lease: etcdLeaseID(id)}
	if _, err := e.etcdNode().Election.Proclaim(ctx, &etcdpb.ProclaimRequest{Leader: leader, Value: []byte("resigning")}); err != nil {
		return classifyEtcd(err)
	}
	_, err := e.etcdNode().Election.Resign(ctx, &etcdpb.ResignRequest{Leader: leader})
	return classifyEtcd(err)
}

func (e etcdLock) holder(ctx context.Context) (string, error) {
	resp, err := e.etcdNode().Election.Leader(ctx, &etcdpb.LeaderRequest{Name: []byte(e.name)})
	err = classifyEtcd(err)
	if errors.Is(err, errNotFound) {
		return "", nil
	}
	return strings.TrimPrefix(string(resp.GetKv().GetKey()), e.name+"/"), err
}
