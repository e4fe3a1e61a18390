package sim

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"strings"

	"github.com/kvd-io/kvd/proto/etcdpb"
)

// This file has the rows of TestItemCosts for the etcd, Consul and ZooKeeper APIs.

// maxForeignOps is the limit of etcd and Consul for a transaction.
const maxForeignOps = 128

func measureEtcd(l *itemLab) {
	ctx, cancel := context.WithCancel(l.t.Context())
	defer cancel()
	e := l.connectEtcd()
	keys := l.names("k/%s")
	start, end := []byte("k/"), []byte("k0")
	put := func(key string) *etcdpb.RequestOp {
		return &etcdpb.RequestOp{Request: &etcdpb.RequestOp_RequestPut{RequestPut: &etcdpb.PutRequest{Key: []byte(key), Value: itemValue}}}
	}
	txn := func(limit int, op func(key string) *etcdpb.RequestOp) itemCall {
		return func() (int, error) {
			resp, err := e.KV.Txn(ctx, &etcdpb.TxnRequest{Success: mapItems(keys[:min(l.n, limit)], op)})
			return len(resp.GetResponses()), err
		}
	}
	list := func() (int, error) {
		resp, err := e.KV.Range(ctx, &etcdpb.RangeRequest{Key: start, RangeEnd: end})
		return len(resp.GetKvs()), err
	}

	lease := e.grant()
	l.prepare(keys, func(key string) error {
		return errorOf(e.KV.Put(ctx, &etcdpb.PutRequest{Key: []byte(key), Lease: lease}))
	})
	l.row("etcd Range", list)
	l.row("etcd RangeStream", func() (n int, _ error) {
		stream, err := e.KV.RangeStream(ctx, &etcdpb.RangeRequest{Key: start, RangeEnd: end})
		for err == nil && n < l.n {
			var resp *etcdpb.RangeStreamResponse
			resp, err = stream.Recv()
			n += len(resp.GetRangeResponse().GetKvs())
		}
		return n, err
	})
	l.row("etcd LeaseTimeToLive", func() (int, error) {
		resp, err := e.Lease.LeaseTimeToLive(ctx, &etcdpb.LeaseTimeToLiveRequest{ID: lease, Keys: true})
		return len(resp.GetKeys()), err
	})
	l.batched(250, "etcd LeaseRevoke", l.all(func() error { return errorOf(e.Lease.LeaseRevoke(ctx, &etcdpb.LeaseRevokeRequest{ID: lease})) }))

	l.row("etcd Txn of puts", txn(maxForeignOps, put))
	l.row("etcd Txn of limited ranges", txn(maxForeignOps, func(key string) *etcdpb.RequestOp {
		sorted := &etcdpb.RangeRequest{Key: []byte(key), RangeEnd: []byte(key + "z"), Limit: 1, SortTarget: etcdpb.RangeRequest_MOD}
		return &etcdpb.RequestOp{Request: &etcdpb.RequestOp_RequestRange{RequestRange: sorted}}
	}))
	l.row("etcd Txn of nested ones", txn(maxForeignOps/2, func(key string) *etcdpb.RequestOp {
		exists := &etcdpb.Compare{Key: []byte(key), Target: etcdpb.Compare_VERSION, Result: etcdpb.Compare_GREATER}
		nested := &etcdpb.TxnRequest{Compare: []*etcdpb.Compare{exists}, Success: []*etcdpb.RequestOp{put(key)}}
		return &etcdpb.RequestOp{Request: &etcdpb.RequestOp_RequestTxn{RequestTxn: nested}}
	}))

	// A lease whose ID the client has chosen needs a translation.
	leaseOf := func(key string) int64 { return int64(l.n*manyItems + slices.Index(keys, key)) }
	l.prepare(keys, func(key string) error {
		_, err := e.Lease.LeaseGrant(ctx, &etcdpb.LeaseGrantRequest{ID: leaseOf(key), TTL: 7200})
		return errors.Join(err, errorOf(e.KV.Put(ctx, &etcdpb.PutRequest{Key: []byte(key), Lease: leaseOf(key)})))
	})
	l.row("etcd Range with chosen lease IDs", list)
	l.summary("etcd Txn with a range in the other branch", l.all(func() error {
		nested := &etcdpb.TxnRequest{Compare: []*etcdpb.Compare{{Key: start, RangeEnd: end, Target: etcdpb.Compare_VALUE}}}
		return errorOf(e.KV.Txn(ctx, &etcdpb.TxnRequest{Failure: []*etcdpb.RequestOp{{Request: &etcdpb.RequestOp_RequestTxn{RequestTxn: nested}}}}))
	}))
	l.row("etcd Txn with chosen lease IDs", txn(maxForeignOps, func(key string) *etcdpb.RequestOp {
		op := put(key)
		op.GetRequestPut().Lease = leaseOf(key)
		return op
	}))
	l.row("etcd LeaseLeases", func() (int, error) {
		resp, err := e.Lease.LeaseLeases(ctx, new(etcdpb.LeaseLeasesRequest))
		return min(len(resp.GetLeases()), l.n), err
	})
	l.batched(64, "etcd LeaseKeepAlive", l.all(func() error {
		stream, err := e.Lease.LeaseKeepAlive(ctx)
		l.check(err)
		for _, key := range keys {
			l.check(stream.Send(&etcdpb.LeaseKeepAliveRequest{ID: leaseOf(key)}))
		}
		return errors.Join(mapItems(keys, func(string) error { return errorOf(stream.Recv()) })...)
	}))

	var deletedAt int64
	l.row("etcd DeleteRange", func() (int, error) {
		resp, err := e.KV.DeleteRange(ctx, &etcdpb.DeleteRangeRequest{Key: start, RangeEnd: end, PrevKv: true})
		deletedAt = resp.GetHeader().GetRevision()
		return len(resp.GetPrevKvs()), err
	})
	watch := func(count func(*etcdpb.WatchResponse) int, creates ...*etcdpb.WatchCreateRequest) itemCall {
		return func() (n int, _ error) {
			stream, err := e.Watch.Watch(ctx)
			l.check(err)
			for _, create := range creates {
				l.check(stream.Send(&etcdpb.WatchRequest{RequestUnion: &etcdpb.WatchRequest_CreateRequest{CreateRequest: create}}))
			}
			for err == nil && n < l.n {
				var resp *etcdpb.WatchResponse
				resp, err = stream.Recv()
				n += count(resp)
			}
			return n, err
		}
	}
	l.row("etcd Watch of events", watch(func(resp *etcdpb.WatchResponse) int { return len(resp.GetEvents()) },
		&etcdpb.WatchCreateRequest{Key: start, RangeEnd: end, StartRevision: deletedAt, PrevKv: true}))
	l.batched(256, "etcd Watch, new watches", watch(func(*etcdpb.WatchResponse) int { return 1 },
		mapItems(keys, func(key string) *etcdpb.WatchCreateRequest { return &etcdpb.WatchCreateRequest{Key: []byte(key)} })...))
}

func (l *itemLab) consul(line string) itemCall { return l.request(ConsulPort, line) }

// consulField sends a request, and returns the first value of a text field in its response.
func (l *itemLab) consulField(line, field string) string {
	response, err := l.send(ConsulPort, line)
	l.check(err)
	_, rest, _ := strings.Cut(response, `"`+field+`":"`)
	value, _, _ := strings.Cut(rest, `"`)
	return value
}

// consulTxn executes an operation for each item, or for as many as fit into a transaction.
func (l *itemLab) consulTxn(format string, items []string) itemCall {
	return l.consul("PUT txn " + jsonItems(format, items[:min(len(items), maxForeignOps)]))
}

// fillConsul executes an operation for each item.
func (l *itemLab) fillConsul(format string, items []string) {
	for batch := range slices.Chunk(items, maxForeignOps) {
		l.must(l.consulTxn(format, batch)())
	}
}

// emptiesConsul is for a request that removes the items of a list.
func (l *itemLab) emptiesConsul(name, line, list string) {
	l.row(name, l.all(func() error { return errorOf(l.consul(line)()) }))
	if left, _ := l.consul(list)(); left > 0 { // an empty list of keys has status 404
		l.t.Errorf("%s has left %d items", name, left)
	}
}

func measureConsul(l *itemLab) {
	keys := l.names("k/%s/v")
	const set = `{"KV":{"Verb":"set","Key":%q,"Value":"eA==","Flags":1}}`
	l.fillConsul(set, keys)
	l.row("Consul txn of sets", l.consulTxn(set, keys))
	l.row("Consul txn of gets", l.consulTxn(`{"KV":{"Verb":"get","Key":%q}}`, keys))
	l.row("Consul txn of small trees", l.consulTxn(`{"KV":{"Verb":"get-tree","Key":%q}}`, keys))
	l.row("Consul getKeys", l.consul("GET kv/k/?recurse"))
	l.row("Consul getKeys of directories", l.consul("GET kv/k/?keys&separator=/"))
	l.summary("Consul getKeys of one directory", l.all(func() error { return errorOf(l.consul("GET kv/?keys&separator=/")()) }))
	l.emptiesConsul("Consul txn with delete-tree", `PUT txn [{"KV":{"Verb":"delete-tree","Key":"k/"}}]`, "GET kv/k/?keys")
	l.fillConsul(set, keys)
	l.emptiesConsul("Consul deleteKeys", "DELETE kv/k/?recurse", "GET kv/k/?keys")

	session := l.consulField(`PUT session/create {"Behavior":"delete"}`, "ID")
	locks := l.names(fmt.Sprint("locks", l.n, "/%s"))
	l.fillConsul(`{"KV":{"Verb":"lock","Key":%q,"Session":"`+session+`"}}`, locks)
	l.emptiesConsul("Consul destroySession with locks", "PUT session/destroy/"+session, "GET kv/locks?keys")

	l.prepare(l.names("%s"), func(name string) error {
		return errorOf(l.consul(`PUT session/create {"LockDelay":0,"Name":"` + name + `"}`)())
	})
	l.row("Consul listSessions", l.consul("GET session/list"))
	measureConsulCatalog(l)
}

func measureConsulCatalog(l *itemLab) {
	names := l.names("%s")
	l.must(l.consul("GET agent/services")()) // starts the gateway's cache of the catalog
	const maxChecks = 64
	l.row("Consul registerService with TTL checks",
		l.consul(`PUT agent/service/register {"Name":"web","Checks":`+jsonItems(`{"CheckID":%q,"TTL":"1h","Status":"passing"}`, names[:min(l.n, maxChecks)])+"}"))
	node := l.consulField("GET agent/checks", "Node")
	l.row("Consul listOwnChecks", l.consul("GET agent/checks"))
	l.row("Consul showHealthByID", l.consul("GET agent/health/service/id/web"))
	l.row("Consul listChecks", l.consul("GET health/checks/web"))
	l.row("Consul listNodeChecks", l.consul("GET health/node/"+node))
	l.row("Consul listState", l.consul("GET health/state/any"))
	l.emptiesConsul("Consul deregisterService with checks", "PUT agent/service/deregister/web", "GET agent/checks")

	service := `{"Service":{"Verb":"set","Node":"` + node + `","Service":{"ID":%[1]q,"Service":"web","Tags":[%[1]q]}}}`
	l.row("Consul txn of services", l.consulTxn(service, names))
	l.fillConsul(service, names)
	l.row("Consul listOwnServices", l.consul("GET agent/services"))
	l.row("Consul showHealthByName", l.consul("GET agent/health/service/name/web"))
	l.row("Consul listServices", l.consul("GET catalog/services"))
	l.row("Consul listService", l.consul("GET catalog/service/web"))
	l.row("Consul showHealth", l.consul("GET health/service/web"))
	l.row("Consul showNode", l.consul("GET catalog/node/"+node))
	l.row("Consul showNodeServices", l.consul("GET catalog/node-services/"+node))
	l.emptiesConsul("Consul deregisterFromCatalog", `PUT catalog/deregister {"Node":"`+node+`"}`, "GET agent/services")

	l.row("Consul registerInCatalog with checks",
		l.consul(`PUT catalog/register {"Node":"db","Address":"10.0.0.1","Checks":`+jsonItems(`{"Name":%q}`, names)+"}"))
	l.must(l.consul(`PUT catalog/deregister {"Node":"db"}`)())
	l.fillConsul(`{"Node":{"Verb":"set","Node":{"Node":%q,"Address":"10.0.0.2"}}}`, names)
	l.row("Consul listNodes", l.consul("GET catalog/nodes"))
}

// zooKeeperFields encodes the fields of a ZooKeeper message. An int is an int32, and a []byte is already encoded.
func zooKeeperFields(fields ...any) (out []byte) {
	for _, field := range fields {
		switch v := field.(type) {
		case int:
			out = binary.BigEndian.AppendUint32(out, uint32(v))
		case string:
			out = append(append(out, zooKeeperFields(len(v))...), v...)
		case []string:
			out = append(out, zooKeeperFields(len(v), slices.Concat(mapItems(v, func(s string) []byte { return zooKeeperFields(s) })...))...)
		default:
			out, _ = binary.Append(out, binary.BigEndian, v) // bools, int64s and bytes cannot fail
		}
	}
	return out
}

// measureZooKeeper speaks the wire protocol, because the Go client of ZooKeeper lacks most of these requests.
func measureZooKeeper(l *itemLab) {
	conn, err := l.cluster.Net.Host("app").Dial(l.t.Context(), net.JoinHostPort(l.gateway, ZooKeeperPort))
	l.check(err)
	defer conn.Close()
	exchange := func(message []byte) []byte {
		l.must(conn.Write(zooKeeperFields(string(message))))
		var size int32
		l.check(binary.Read(conn, binary.BigEndian, &size))
		reply := make([]byte, size)
		l.must(io.ReadFull(conn, reply))
		return reply
	}
	request := func(op int, fields ...any) itemCall {
		return func() (int, error) {
			message := zooKeeperFields(1 /* xid */, op, zooKeeperFields(fields...))
			reply := exchange(message)
			if code := int32(binary.BigEndian.Uint32(reply[12:])); code != 0 {
				return 0, fmt.Errorf("error code %d", code)
			}
			return countItems(string(message) + string(reply)), nil
		}
	}
	paths := l.names("/%s")
	multi := func(op int, part func(path string) []byte) []byte {
		parts := mapItems(paths, func(path string) []byte { return zooKeeperFields(op, false /* end */, 0 /* code */, part(path)) })
		return zooKeeperFields(slices.Concat(parts...), -1 /* op */, true /* end */, -1 /* code */)
	}
	const create, getData, permAll, ephemeral, future = 1, 4, 31, 1, int64(1 << 62)
	var none []string

	exchange(zooKeeperFields(0 /* version */, int64(0) /* zxid */, 30_000 /* timeout */, int64(0) /* session */, strings.Repeat("\x00", 16)))
	l.row("ZooKeeper Multi", request(14, multi(create, func(path string) []byte {
		return zooKeeperFields(path, "value", 1 /* ACL entries */, permAll, "world", "anyone", ephemeral)
	})))
	l.row("ZooKeeper MultiRead", request(22, multi(getData, func(path string) []byte { return zooKeeperFields(path, false /* watch */) })))
	l.row("ZooKeeper GetChildren", request(8, "/", false /* watch */))
	l.row("ZooKeeper GetChildren2", request(12, "/", false /* watch */))
	l.row("ZooKeeper GetEphemerals", request(103, "/"))
	l.summary("ZooKeeper CountDescendants", l.all(func() error { return errorOf(request(104, "/")()) }))
	missing := l.names("/missing/%s")
	l.row("ZooKeeper SetWatches", request(101, future, none, missing, none))
	l.row("ZooKeeper SetWatches2", request(105, future, none, none, none, missing, none))
	l.row("ZooKeeper CloseSession with ephemerals", l.all(func() error { return errorOf(request(-11)()) }))
}
