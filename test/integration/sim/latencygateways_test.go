package sim

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"time"

	"github.com/go-zookeeper/zk"
	"google.golang.org/grpc"

	"github.com/kvd-io/kvd/proto/etcdpb"
	"github.com/kvd-io/kvd/test/harness/etcdclient"
)

// This file has the gateway columns of TestLatencyTable.

// latencyResponse has the parts of HTTP and Consul responses that later requests need.
type latencyResponse struct {
	ID          string
	Token       json.Number
	Key         string
	consulIndex string
}

// latencySender sends a request that must succeed, such as "PUT keys/a BODY".
type latencySender func(line string) latencyResponse

// latencyKeys is the kind of idempotency key that each request has.
type latencyKeys int

const (
	noKeys        latencyKeys = iota
	warmKeys                  // offered by the previous response
	coldKeys                  // requested first
	arbitraryKeys             // chosen by the caller
)

// connectHTTP returns a sender that keeps its connection open.
func (l *latencyLab) connectHTTP(port string, keys latencyKeys) latencySender {
	httpClient := l.cluster.HTTPClient("app")
	httpClient.Transport.(*http.Transport).DisableKeepAlives = false
	l.onCleanup(httpClient.CloseIdleConnections)

	offered := ""
	send := func(line, key string) latencyResponse {
		method, rest, _ := strings.Cut(line, " ")
		path, body, _ := strings.Cut(rest, " ")
		req, err := http.NewRequestWithContext(l.t.Context(), method, "http://"+net.JoinHostPort(l.gateway, port)+"/v1/"+path, strings.NewReader(body))
		l.check(err)
		if key != "" {
			req.Header.Set("Idempotency-Key", key)
		}

		resp, err := httpClient.Do(req)
		l.check(err)
		defer resp.Body.Close()
		data, err := io.ReadAll(resp.Body)
		l.check(err)
		if resp.StatusCode >= http.StatusMultipleChoices || bytes.HasPrefix(data, []byte("false")) {
			l.t.Fatalf("%s: got %s %s, want success", line, resp.Status, data)
		}

		offered = resp.Header.Get("Next-Idempotency-Key")
		out := latencyResponse{consulIndex: resp.Header.Get("X-Consul-Index")}
		if bytes.HasPrefix(data, []byte("{")) {
			l.check(json.Unmarshal(data, &out))
		}
		return out
	}

	return func(line string) latencyResponse {
		switch {
		case keys == noKeys:
			return send(line, "")
		case keys == arbitraryKeys:
			return send(line, l.newKey())
		case keys == warmKeys && offered != "":
			return send(line, offered)
		}
		return send(line, send("POST idempotency-keys", "").Key)
	}
}

func httpLatencyOperations(keys latencyKeys) latencyOperations {
	locker := func(l *latencyLab, name string) latencyLocker {
		send := l.connectHTTP(HTTPPort, keys)
		return func() func() {
			token := send("POST locks/" + name + "?ttl=1h&wait=1m").Token
			return func() { send("DELETE locks/" + name + "?token=" + token.String()) }
		}
	}
	onExistingKey := func(linePrefix string) func(*latencyLab, string) latencyProbe {
		return func(l *latencyLab, key string) latencyProbe {
			send := l.connectHTTP(HTTPPort, keys)
			send("PUT keys/" + key + " value")
			return l.probe(func() { send(linePrefix + key) })
		}
	}

	checkout := func(l *latencyLab, product, queueName string) latencyProbe {
		const format = `POST txn {"then": [{"increment": {"key": %q, "add": -1}}, {"put": {"key": "{%s}order", "text": "x"}},
			{"push": {"queue": %[2]q, "text": "ship"}}]}`
		send := l.connectHTTP(HTTPPort, keys)
		return l.probe(func() { send(fmt.Sprintf(format, product, queueName)) })
	}

	ops := latencyOperations{
		"put":                                 onExistingKey("PUT keys/"),
		"checkout on one shard":               func(l *latencyLab, key string) latencyProbe { return checkout(l, key, key) },
		"checkout on two shards":              func(l *latencyLab, key string) latencyProbe { return checkout(l, key, l.keyOnOtherShard(key)) },
		"acquire a free lock":                 func(l *latencyLab, key string) latencyProbe { return l.probeLock(locker(l, key)) },
		"unlock, until a waiter has the lock": func(l *latencyLab, key string) latencyProbe { return l.probeHandoff(locker(l, key), locker(l, key)) },
	}
	if keys == noKeys {
		ops["get"] = onExistingKey("GET keys/")
		ops["list all shards"] = onExistingKey("GET keys?prefix=")
	}
	ops.addQueue(func(l *latencyLab, name string) latencyQueue {
		send := l.connectHTTP(HTTPPort, keys)
		return latencyQueue{
			push: func() { send("POST queues/" + name + " job") },
			pop:  func() string { return send("POST queues/" + name + "/pop?wait=1m").ID },
			ack:  func(id string) { send("DELETE queues/" + name + "/" + id) },
		}
	})
	return ops
}

func consulLatencyOperations() latencyOperations {
	const createSession = `PUT session/create {"TTL":"2h"}`
	connect := func(l *latencyLab) latencySender { return l.connectHTTP(ConsulPort, noKeys) }
	return latencyOperations{
		"get": func(l *latencyLab, key string) latencyProbe {
			send := connect(l)
			send("PUT kv/" + key)
			return l.probe(func() { send("GET kv/" + key) })
		},
		"put": func(l *latencyLab, key string) latencyProbe {
			send := connect(l)
			return l.probe(func() { send("PUT kv/" + key) })
		},
		"compare-and-swap": func(l *latencyLab, key string) latencyProbe {
			send := connect(l)
			send("PUT kv/" + key + "?flags=7")
			return func() time.Duration {
				index := send("GET kv/" + key).consulIndex
				return l.measure(func() { send("PUT kv/" + key + "?flags=7&cas=" + index) })
			}
		},
		"put if missing": func(l *latencyLab, _ string) latencyProbe {
			send := connect(l)
			return l.probe(func() { send("PUT kv/" + l.newKey() + "?cas=0") })
		},
		"put, until a watch of one shard sees it": func(l *latencyLab, key string) latencyProbe {
			write, watch := connect(l), connect(l)
			write("PUT kv/" + key)
			index := watch("GET kv/" + key).consulIndex
			awaitChange := func() { index = watch("GET kv/" + key + "?index=" + index).consulIndex }
			return func() time.Duration { return l.measureWakeup(awaitChange, func() { write("PUT kv/" + key) }) }
		},
		"new lease or session": func(l *latencyLab, _ string) latencyProbe {
			send := connect(l)
			return l.probe(func() { send(createSession) })
		},
		"acquire a free lock": func(l *latencyLab, key string) latencyProbe {
			send := connect(l)
			return func() time.Duration {
				session := send(createSession).ID
				defer send("PUT kv/" + key + "?release=" + session)
				return l.measure(func() { send("PUT kv/" + key + "?acquire=" + session) })
			}
		},
	}
}

// latencyEtcd is an etcd client whose requests must succeed.
type latencyEtcd struct {
	*etcdclient.Conn
	lab *latencyLab
}

func (l *latencyLab) connectEtcd() latencyEtcd {
	conn, err := etcdclient.New(net.JoinHostPort(l.gateway, EtcdPort), grpc.WithContextDialer(l.cluster.Net.Host("app").Dial))
	l.check(err)
	l.onCleanup(func() { conn.Close() })
	return latencyEtcd{Conn: conn, lab: l}
}

func (e latencyEtcd) put(key string, lease int64) {
	e.lab.must(e.KV.Put(e.lab.t.Context(), &etcdpb.PutRequest{Key: []byte(key), Lease: lease}))
}

func (e latencyEtcd) grant() int64 {
	resp, err := e.Lease.LeaseGrant(e.lab.t.Context(), &etcdpb.LeaseGrantRequest{TTL: 7200})
	e.lab.check(err)
	return resp.ID
}

// swap is an update as Kubernetes sends it.
func (e latencyEtcd) swap(key []byte, revision int64) (newRevision int64) {
	resp, err := e.KV.Txn(e.lab.t.Context(), &etcdpb.TxnRequest{
		Compare: []*etcdpb.Compare{{Key: key, Target: etcdpb.Compare_MOD, TargetUnion: &etcdpb.Compare_ModRevision{ModRevision: revision}}},
		Success: []*etcdpb.RequestOp{{Request: &etcdpb.RequestOp_RequestPut{RequestPut: &etcdpb.PutRequest{Key: key}}}},
		Failure: []*etcdpb.RequestOp{{Request: &etcdpb.RequestOp_RequestRange{RequestRange: &etcdpb.RangeRequest{Key: key}}}},
	})
	e.lab.check(err)
	if !resp.Succeeded {
		e.lab.t.Fatalf("got %v, want a successful compare", resp)
	}
	return resp.Header.Revision
}

func (e latencyEtcd) locker(name string) latencyLocker {
	ctx := e.lab.t.Context()
	lease := e.grant()
	return func() func() {
		resp, err := e.Lock.Lock(ctx, &etcdpb.LockRequest{Name: []byte(name), Lease: lease})
		e.lab.check(err)
		return func() { e.lab.must(e.Lock.Unlock(ctx, &etcdpb.UnlockRequest{Key: resp.Key})) }
	}
}

func (e latencyEtcd) probeRange(key, end string) latencyProbe {
	e.put(key, 0 /* lease */)
	req := &etcdpb.RangeRequest{Key: []byte(key), RangeEnd: []byte(end)}
	return e.lab.probe(func() { e.lab.must(e.KV.Range(e.lab.t.Context(), req)) })
}

func etcdLatencyOperations() latencyOperations {
	return latencyOperations{
		"get":            func(l *latencyLab, key string) latencyProbe { return l.connectEtcd().probeRange(key, "" /* end */) },
		"list one shard": func(l *latencyLab, key string) latencyProbe { return l.connectEtcd().probeRange(key, key+"z") },
		"put": func(l *latencyLab, key string) latencyProbe {
			e := l.connectEtcd()
			return l.probe(func() { e.put(key, 0 /* lease */) })
		},
		"compare-and-swap": func(l *latencyLab, key string) latencyProbe {
			e := l.connectEtcd()
			var revision int64
			return l.probe(func() { revision = e.swap([]byte(key), revision) })
		},
		"put, until a watch of one shard sees it": func(l *latencyLab, key string) latencyProbe {
			e := l.connectEtcd()
			stream, err := e.Watch.Watch(l.t.Context())
			l.check(err)
			create := &etcdpb.WatchRequest_CreateRequest{CreateRequest: &etcdpb.WatchCreateRequest{Key: []byte(key)}}
			l.check(stream.Send(&etcdpb.WatchRequest{RequestUnion: create}))
			receive := func() { l.must(stream.Recv()) }
			receive()
			return func() time.Duration { return l.measureWakeup(receive, func() { e.put(key, 0 /* lease */) }) }
		},
		"new lease or session": func(l *latencyLab, _ string) latencyProbe {
			e := l.connectEtcd()
			return l.probe(func() { e.grant() })
		},
		"put with a lease of the key's slot": func(l *latencyLab, key string) latencyProbe {
			e := l.connectEtcd()
			return func() time.Duration {
				lease := e.grant()
				return l.measure(func() { e.put(key, lease) })
			}
		},
		"acquire a free lock": func(l *latencyLab, key string) latencyProbe { return l.probeLock(l.connectEtcd().locker(key)) },
		"unlock, until a waiter has the lock": func(l *latencyLab, key string) latencyProbe {
			return l.probeHandoff(l.connectEtcd().locker(key), l.connectEtcd().locker(key))
		},
	}
}

// latencyZooKeeperHost is a zk.HostProvider that needs no DNS, and a silent zk.Logger.
type latencyZooKeeperHost string

func (latencyZooKeeperHost) Init([]string) error    { return nil }
func (latencyZooKeeperHost) Len() int               { return 1 }
func (h latencyZooKeeperHost) Next() (string, bool) { return string(h), false }
func (latencyZooKeeperHost) Connected()             {}
func (latencyZooKeeperHost) Printf(string, ...any)  {}

// connectZooKeeper returns once the client has a session.
func (l *latencyLab) connectZooKeeper() *zk.Conn {
	host := latencyZooKeeperHost(net.JoinHostPort(l.gateway, ZooKeeperPort))
	dial := func(_, addr string, _ time.Duration) (net.Conn, error) {
		return l.cluster.Net.Host("app").Dial(l.t.Context(), addr)
	}
	conn, events, err := zk.Connect([]string{string(host)}, 30*time.Second, zk.WithHostProvider(host), zk.WithLogger(host), zk.WithDialer(dial))
	l.check(err)
	l.onCleanup(conn.Close)

	for event := range events {
		if event.State == zk.StateHasSession {
			break
		}
	}
	return conn
}

func zooKeeperLatencyOperations() latencyOperations {
	everyone := zk.WorldACL(zk.PermAll)
	locker := func(l *latencyLab, name string) latencyLocker {
		lock := zk.NewLock(l.connectZooKeeper(), "/"+name, everyone)
		return func() func() {
			l.check(lock.Lock())
			return func() { l.check(lock.Unlock()) }
		}
	}

	return latencyOperations{
		"get": func(l *latencyLab, _ string) latencyProbe {
			conn := l.connectZooKeeper()
			return l.probe(func() {
				_, _, err := conn.Get("/")
				l.check(err)
			})
		},
		"put": func(l *latencyLab, key string) latencyProbe {
			conn := l.connectZooKeeper()
			l.must(conn.Create("/"+key, nil, 0 /* flags */, everyone))
			return l.probe(func() { l.must(conn.Set("/"+key, nil, -1 /* version */)) })
		},
		"new lease or session":                func(l *latencyLab, _ string) latencyProbe { return l.probe(func() { l.connectZooKeeper() }) },
		"unlock, until a waiter has the lock": func(l *latencyLab, key string) latencyProbe { return l.probeHandoff(locker(l, key), locker(l, key)) },
	}
}
