package transport

import (
	"bufio"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// callOnce connects from one transport to a node, makes a call, and returns its error.
func callOnce(t *testing.T, tr *Transport, node string) error {
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
	defer cancel()
	_, err := tr.Call(ctx, node, 1, nil)
	return err
}

func TestHandshakeRejections(t *testing.T) {
	foreign := func(c *Config) { c.ClusterID = func() string { return "other" } }
	verify := func(c *Config) {
		c.Verify = func(p Peer) (peerpb.Refusal, error) {
			if p.Incarnation != 7 {
				return peerpb.Refusal_REFUSAL_REPLACED, fmt.Errorf("node %s is known with incarnation 7, not %d: its data directory was replaced", p.Node, p.Incarnation)
			}
			return peerpb.Refusal_REFUSAL_NONE, nil
		}
	}

	for _, tc := range []struct {
		name           string
		dialer, target func(*Config)
		want           peerpb.Refusal
		rejectedBy     string
		wantErr        string
	}{
		{"foreign cluster", foreign, nil, peerpb.Refusal_REFUSAL_FOREIGN_CLUSTER, "b", "cluster other"},
		{"incarnation rejected by the target", nil, verify, peerpb.Refusal_REFUSAL_REPLACED, "b", "data directory was replaced"},
		{"incarnation rejected by the dialer", verify, nil, peerpb.Refusal_REFUSAL_REPLACED, "a", "data directory was replaced"},
		{"another node's address", nil, func(c *Config) { c.Node = "c" }, peerpb.Refusal_REFUSAL_WRONG_NODE, "c", `this is node "c"`},
		{"own name", func(c *Config) { c.Node = "b" }, nil, peerpb.Refusal_REFUSAL_NONE, "", ""},
		{"unknown cluster", func(c *Config) { c.ClusterID = nil }, nil, peerpb.Refusal_REFUSAL_NONE, "", ""},
	} {
		t.Run(tc.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := stubCluster(t, memoryNetwork{memnet.New()}, "a", "b")
				b := c.open("b", nil, tc.target)
				defer b.Close()
				b.Handle(1, func(context.Context, string, []byte) ([]byte, error) { return nil, nil })
				target := c.addrs["b"]
				a := c.open("a", nil, tc.dialer)
				defer a.Close()
				c.addrs["b"] = target

				err := callOnce(t, a, "b")
				if tc.want == peerpb.Refusal_REFUSAL_NONE {
					if err != nil && !errors.Is(err, ErrUnknownMethod) {
						t.Fatal(err)
					}
					return
				}
				var rejection *RejectedError
				if !errors.As(err, &rejection) || rejection.Reason != tc.want || rejection.By != tc.rejectedBy || !strings.Contains(err.Error(), tc.wantErr) {
					t.Fatalf("got %v", err)
				}
			})
		})
	}
}

// TestReleasedPeerIsTooOld: a node whose program knows only the first version of the protocol is a
// peer until the cluster no longer allows that. Then both sides say what to do.
func TestReleasedPeerIsTooOld(t *testing.T) {
	for oldest, wantErr := range map[uint32]string{1: "", 2: "node old runs a release that is too old"} {
		synctest.Test(t, func(t *testing.T) {
			m := memoryNetwork{memnet.New()}
			c := stubCluster(t, m, "new", "old")
			released, err := m.Host("old").Listen("mem", ":0")
			if err != nil {
				t.Fatal(err)
			}
			defer released.Close()
			c.addrs["old"] = released.Addr().String()
			tr := c.open("new", nil, func(cfg *Config) { cfg.OldestVersion = func() uint32 { return oldest } })
			defer tr.Close()

			nc, err := m.Host("old").Dial(t.Context(), c.addrs["new"])
			if err != nil {
				t.Fatal(err)
			}
			defer nc.Close()
			if err := writeHello(nc, &peerpb.Hello{Version: 1, Node: "old", To: "new", ConnClass: uint32(classFast)}); err != nil {
				t.Fatal(err)
			}
			var reply peerpb.HelloReply
			if err := readHello(bufio.NewReader(nc), reply.UnmarshalVTUnsafe); err != nil {
				t.Fatal(err)
			}
			if reply.Version != oldest || wantErr == "" != (reply.Rejection == peerpb.Refusal_REFUSAL_NONE) || !strings.Contains(reply.Message, wantErr) {
				t.Errorf("to a released node: %v", &reply)
			}
			if wantErr == "" != (reply.Incarnation != 0) {
				t.Errorf("the incarnation is for nodes that are accepted, and for no others: %v", &reply)
			}

			go func() {
				for {
					nc, err := released.Accept()
					if err != nil {
						return
					}
					var hello peerpb.Hello
					_ = readHello(bufio.NewReader(nc), hello.UnmarshalVTUnsafe)
					reply := &peerpb.HelloReply{Version: 1, Node: "old"}
					if hello.Version != 1 {
						reply.Rejection, reply.Message = peerpb.Refusal_REFUSAL_VERSION, "peer protocol 2 is not spoken here, only 1"
					}
					_ = writeHello(nc, reply)
					nc.Close()
				}
			}()

			var rejection *RejectedError
			if err := callOnce(t, tr, "old"); errors.As(err, &rejection) != (wantErr != "") || !strings.Contains(err.Error(), wantErr) {
				t.Errorf("from a released node: %v", err)
			}
		})
	}
}

// TestGenerations: nodes whose cluster maps have different generations reject each other, even if they were connected.
// Each can still request the other's map.
func TestGenerations(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := stubCluster(t, memoryNetwork{memnet.New()}, "a", "b")
		var generationOfB atomic.Uint64
		rejectedBy := make(chan Peer, 100)
		b := c.open("b", nil, func(cfg *Config) { cfg.Generation = generationOfB.Load })
		defer b.Close()
		b.HandleJoin(func(context.Context, string, []byte) ([]byte, error) { return []byte("map"), nil })
		a := c.open("a", nil, func(cfg *Config) { cfg.OnRejected = func(p Peer, _ *RejectedError) { rejectedBy <- p } })
		defer a.Close()
		if err := callOnce(t, a, "b"); !errors.Is(err, ErrUnknownMethod) {
			t.Fatalf("of one generation: %v", err)
		}

		generationOfB.Store(5)
		b.DropUnwantedPeers()
		time.Sleep(time.Second)
		if err := callOnce(t, a, "b"); !errors.As(err, new(*RejectedError)) {
			t.Errorf("from an older generation: %v", err)
		}
		if p := <-rejectedBy; p.Node != "b" || p.Generation != 5 {
			t.Errorf("rejected by %+v", p)
		}
		if err := callOnce(t, b, "a"); !errors.As(err, new(*RejectedError)) {
			t.Errorf("from a newer generation: %v", err)
		}

		if resp, _, err := a.CallJoin(t.Context(), "b", nil); string(resp) != "map" {
			t.Errorf("requested the map: %q, %v", resp, err)
		}
	})
}

// TestHostileBytes: the node soon closes the connections of unknown programs and broken peers,
// sends them nothing else, and keeps running.
func TestHostileBytes(t *testing.T) {
	huge := binary.LittleEndian.AppendUint32([]byte(preface), 1<<31)
	for _, tc := range []struct {
		name  string
		bytes []byte
	}{
		{"http", []byte("GET / HTTP/1.1\r\nHost: x\r\n\r\n")},
		{"zeros", make([]byte, 1024)},
		{"huge hello", append(huge, make([]byte, 64)...)},
		{"hello beyond its limit", append(binary.LittleEndian.AppendUint32([]byte(preface), maxHelloBytes), make([]byte, 64)...)},
		{"corrupt hello", append(binary.LittleEndian.AppendUint32([]byte(preface), minLength), make([]byte, 13)...)},
		{"silence", nil},
		{"half a preface", []byte("kv")},
	} {
		t.Run(tc.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				m := memoryNetwork{memnet.New()}
				c := stubCluster(t, m, "a", "b")
				b := c.open("b", nil, nil)
				defer b.Close()
				nc, err := m.Host("a").Dial(t.Context(), c.addrs["b"])
				if err != nil {
					t.Fatal(err)
				}
				defer nc.Close()

				if _, err := nc.Write(tc.bytes); err != nil {
					t.Fatal(err)
				}
				expectClosed(t, nc, handshakeTimeout)
			})
		})
	}
}

// expectClosed reads until the other side closes, which it must do in time.
func expectClosed(t *testing.T, nc net.Conn, within time.Duration) {
	t.Helper()
	began := time.Now()
	_ = nc.SetReadDeadline(began.Add(time.Hour))
	if _, err := io.Copy(io.Discard, nc); isDeadline(err) {
		t.Fatal("the connection stays open")
	}
	if d := time.Since(began); d > within {
		t.Fatalf("closed after %v", d)
	}
}

func isDeadline(err error) bool {
	var ne net.Error
	return errors.As(err, &ne) && ne.Timeout()
}

// dialWithHandshake returns a connection that has finished the handshake, to send anything on.
func dialWithHandshake(t *testing.T, m memoryNetwork, addr string) net.Conn {
	t.Helper()
	nc, err := m.Host("a").Dial(t.Context(), addr)
	if err != nil {
		t.Fatal(err)
	}
	hello := &peerpb.Hello{Version: firstVersion, Node: "a", To: "b", ConnClass: uint32(classFast)}
	if err := writeHello(nc, hello); err != nil {
		t.Fatal(err)
	}
	reply := make([]byte, 256)
	if _, err := nc.Read(reply); err != nil {
		t.Fatal(err)
	}
	return nc
}

func sealedFrame(k kind, body []byte, change func([]byte)) []byte {
	f, err := encode(k, encodedBody(body))
	if err != nil {
		panic(err)
	}
	f.seal(1)
	if change != nil {
		change(f.buf)
	}
	return f.buf
}

func TestBrokenPeer(t *testing.T) {
	for _, tc := range []struct {
		name  string
		bytes []byte
	}{
		{"oversized frame", binary.LittleEndian.AppendUint32(nil, MaxFrameBytes)},
		{"flipped bit", sealedFrame(kindAppend, []byte{8, 1}, func(b []byte) { b[headerBytes] ^= 1 })},
		{"unknown kind", sealedFrame(99, nil, nil)},
		{"nonsense append", sealedFrame(kindAppend, []byte{0xff, 0xff}, nil)},
		{"nonsense heartbeats", sealedFrame(kindHeartbeats, []byte{0xff, 0xff}, nil)},
		{"nonsense vote", sealedFrame(kindVote, []byte{0xff, 0xff}, nil)},
		{"nonsense call", sealedFrame(kindCall, []byte{0xff, 0xff}, nil)},
		{"nonsense snapshot", sealedFrame(kindSnapshot, []byte{0xff, 0xff}, nil)},
		{"half a frame", sealedFrame(kindAppend, make([]byte, 100), nil)[:50]},
	} {
		t.Run(tc.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				m := memoryNetwork{memnet.New()}
				c := stubCluster(t, m, "a", "b")
				b := c.open("b", nil, nil)
				defer b.Close()
				nc := dialWithHandshake(t, m, c.addrs["b"])
				defer nc.Close()

				if _, err := nc.Write(tc.bytes); err != nil {
					t.Fatal(err)
				}
				expectClosed(t, nc, idleTimeout)
			})
		})
	}
}

// TestSlowLoris: a peer that sends bytes very slowly is disconnected, both before and after the handshake.
func TestSlowLoris(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := memoryNetwork{memnet.New()}
		c := stubCluster(t, m, "a", "b")
		b := c.open("b", nil, nil)
		defer b.Close()
		stranger, err := m.Host("a").Dial(t.Context(), c.addrs["b"])
		if err != nil {
			t.Fatal(err)
		}

		frame := sealedFrame(kindAppend, make([]byte, 10_000), nil)
		for _, tc := range []struct {
			nc     net.Conn
			bytes  []byte
			within time.Duration
		}{
			{stranger, append([]byte(preface), frame...), handshakeTimeout},
			{dialWithHandshake(t, m, c.addrs["b"]), frame, idleTimeout},
		} {
			began := time.Now()
			for _, x := range tc.bytes {
				if _, err := tc.nc.Write([]byte{x}); err != nil {
					break
				}
				time.Sleep(100 * time.Millisecond)
			}
			if d := time.Since(began); d > tc.within+200*time.Millisecond {
				t.Errorf("disconnected after %v", d)
			}
			tc.nc.Close()
		}
	})
}

// TestStrangersDoNotShutOutPeers: connections that never finish the handshake are limited in
// number, and are closed after a while, so peers can still connect.
func TestStrangersDoNotShutOutPeers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := memoryNetwork{memnet.New()}
		c := stubCluster(t, m, "a", "b")
		b := c.open("b", nil, nil)
		defer b.Close()
		for range 2 * maxHandshakes {
			nc, err := m.Host("x").Dial(t.Context(), c.addrs["b"])
			if err != nil {
				t.Fatal(err)
			}
			defer nc.Close()
		}
		a := c.open("a", nil, nil)
		defer a.Close()
		eventually(t, "connection", func() bool { return errors.Is(callOnce(t, a, "b"), ErrUnknownMethod) })
	})
}
