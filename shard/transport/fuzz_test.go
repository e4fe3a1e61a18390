package transport

import (
	"bufio"
	"bytes"
	"io"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"
	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/test/harness/bounded"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// fuzzFrameLimit is the limit on frames in these tests.
const fuzzFrameLimit = 4 << 10

// FuzzFrame: frames that are read from any bytes are within the limit, and are written as the
// same bytes. The input is tried as it is, and as kind, id and body of a frame with a right
// checksum.
func FuzzFrame(f *testing.F) {
	f.Add(sealedFrame(kindAppend, []byte("body"), nil), uint16(0))
	f.Add(append(sealedFrame(kindPing, nil, nil), sealedFrame(kindReply, []byte{1}, nil)...), uint16(9))
	f.Add([]byte{0xff, 0xff, 0xff, 0xff}, uint16(3))
	f.Fuzz(func(t *testing.T, data []byte, flip uint16) {
		readFrames(t, data)
		if len(data) == 0 || len(data) > fuzzFrameLimit-headerBytes {
			return
		}

		valid := sealedFrame(kind(data[0]), data[1:], nil)
		if n := readFrames(t, valid); n != 1 {
			t.Fatalf("%d frames are read from the bytes of one", n)
		}
		corrupt := bytes.Clone(valid)
		corrupt[int(flip/8)%len(corrupt)] ^= 1 << (flip % 8)
		if n := readFrames(t, corrupt); n != 0 {
			t.Fatalf("a frame with bit %d changed is read", flip)
		}
	})
}

// readFrames reads frames until one is invalid, and returns their number.
func readFrames(t *testing.T, data []byte) (frames int) {
	t.Helper()
	r, head := bytes.NewReader(data), make([]byte, headerBytes)
	for {
		rest := data[len(data)-r.Len():]
		h, err := readHeader(r, head, fuzzFrameLimit)
		if err != nil {
			return frames
		}
		if h.bodySize < 0 || h.bodySize > fuzzFrameLimit-headerBytes {
			t.Fatalf("a frame has a body of %d bytes", h.bodySize)
		}
		body := make([]byte, h.bodySize)
		if h.readBody(r, body, func() error { return nil }) != nil {
			return frames
		}

		reencoded, err := encode(h.kind, encodedBody(body))
		if err != nil {
			t.Fatal(err)
		}
		reencoded.seal(h.id)
		if !bytes.HasPrefix(rest, reencoded.buf) {
			t.Fatalf("the frame %x is written as %x", rest, reencoded.buf)
		}
		reencoded.free()
		frames++
	}
}

type encodedBody []byte

func (r encodedBody) SizeVT() int { return len(r) }

func (r encodedBody) MarshalToSizedBufferVT(dst []byte) (int, error) { return copy(dst, r), nil }

// FuzzHello: any bytes at the start of a connection are a valid hello or an error, and take
// little memory.
func FuzzHello(f *testing.F) {
	var w bytes.Buffer
	if err := writeHello(&w, &peerpb.Hello{Version: 1, ClusterId: "c", Node: "a", To: "b", Incarnation: 7, ConnClass: 1}); err != nil {
		f.Fatal(err)
	}
	f.Add(w.Bytes())
	f.Add(w.Bytes()[len(preface)+headerBytes:])
	f.Add([]byte(preface + "\xff\xff\xff\xff"))

	f.Fuzz(func(t *testing.T, data []byte) {
		for _, stream := range [][]byte{data, append([]byte(preface), sealedFrame(kindHello, data, nil)...)} {
			var hello peerpb.Hello
			var reply peerpb.HelloReply
			for _, unmarshal := range []func([]byte) error{hello.UnmarshalVTUnsafe, reply.UnmarshalVTUnsafe} {
				bounded.CheckAllocation(t, 2<<20, func() {
					if readHello(bufio.NewReader(bytes.NewReader(stream)), unmarshal) == nil && len(stream) > len(preface)+maxHelloBytes+len(data) {
						t.Fatal("a greeting beyond its limit is read")
					}
				})
			}

			var reencoded bytes.Buffer
			if err := writeHello(&reencoded, &hello); err != nil {
				continue
			}
			var got peerpb.Hello
			if reencoded.Len() <= len(preface)+maxHelloBytes && readHello(bufio.NewReader(&reencoded), got.UnmarshalVTUnsafe) != nil {
				t.Fatal("a greeting that was read cannot be written and read again")
			}
		}
	})
}

// FuzzAppend: the decoder of appends, which is written by hand, agrees with the generated one on
// all bytes that both accept. What it reads is written as the same bytes.
func FuzzAppend(f *testing.F) {
	for _, m := range []*peerpb.AppendRequest{
		{},
		{Group: 57<<32 | 1, From: 58, PermissionsRevision: 1 << 52, Protocol: 3, Term: 5},
		{
			Group:            1,
			Protocol:         3,
			Term:             5,
			PrevIndex:        6,
			PrevTerm:         4,
			Commit:           6,
			PrevAppendedAtNs: 98,
			Records: []*peerpb.LogRecord{
				{Index: 7, Term: 5, Type: 1, Data: []byte("data"), Extensions: []byte("more"), AppendedAtNs: 99}, {Index: 8, Term: 5},
			},
		},
	} {
		data, err := proto.Marshal(m)
		if err != nil {
			f.Fatal(err)
		}
		f.Add(data)
	}
	f.Add([]byte{7<<3 | 2, 0, 7<<3 | 2, 0, 1<<3 | 2, 1, 1})

	f.Fuzz(func(t *testing.T, body []byte) {
		var req raft.AppendEntriesRequest
		var head appendHead
		var err error
		bounded.CheckAllocation(t, 1<<20+100*len(body), func() { head, err = decodeAppend(body, &req) })
		if err != nil {
			return
		}
		var m peerpb.AppendRequest
		if proto.Unmarshal(body, &m) == nil {
			compareAppend(t, head, &req, &m)
		}

		e := &appendEncoder{appendHead: head, args: &req}
		reencoded := make([]byte, e.SizeVT())
		if n, err := e.MarshalToSizedBufferVT(reencoded); err != nil || n != len(reencoded) {
			t.Fatalf("an append of %d bytes is written as %d: %v", len(reencoded), n, err)
		}
		var m2 peerpb.AppendRequest
		if err := proto.Unmarshal(reencoded, &m2); err != nil {
			t.Fatal(err)
		}
		req.LeaderCommitIndex = e.commit()
		compareAppend(t, head, &req, &m2)
		_, _ = decodeAppendResponse(body, new(raft.AppendEntriesResponse))
	})
}

func compareAppend(t *testing.T, head appendHead, req *raft.AppendEntriesRequest, m *peerpb.AppendRequest) {
	t.Helper()
	if (head != appendHead{m.Group, m.From, m.PermissionsRevision, m.PrevAppendedAtNs}) ||
		uint32(req.ProtocolVersion) != m.Protocol || req.Term != m.Term || req.PrevLogEntry != m.PrevIndex ||
		req.PrevLogTerm != m.PrevTerm || req.LeaderCommitIndex != m.Commit || len(req.Entries) != len(m.Records) {
		t.Fatalf("an append is %+v, %+v by hand, and %v", head, req, m)
	}
	for i, l := range req.Entries {
		r := m.Records[i]
		if l.Index != r.Index || l.Term != r.Term || uint8(l.Type) != uint8(r.Type) || !bytes.Equal(l.Data, r.Data) ||
			!bytes.Equal(l.Extensions, r.Extensions) || (r.AppendedAtNs != 0 && l.AppendedAt.UnixNano() != r.AppendedAtNs) {
			t.Fatalf("a record is %+v by hand, and %v", l, r)
		}
	}
}

// FuzzRequest: a peer may send any frame after the handshake. The connection ends or goes on,
// and the transport serves other peers.
func FuzzRequest(f *testing.F) {
	begin, err := (&peerpb.SnapshotBegin{Group: 1, Term: 9, LastLogIndex: 3}).MarshalVT()
	if err != nil {
		f.Fatal(err)
	}
	f.Add(uint8(kindSnapshot), begin, uint8(kindChunk), []byte("bytes"))
	f.Add(uint8(kindAppend), []byte{8, 1}, uint8(kindHeartbeats), []byte{26, 2, 8, 1})
	f.Add(uint8(kindVote), []byte{8, 1}, uint8(kindTimeoutNow), []byte{8, 1})
	f.Add(uint8(kindReply), []byte{}, uint8(kindCall), []byte{8, 0xff, 0xff, 3})

	f.Fuzz(func(t *testing.T, kind1 uint8, body1 []byte, kind2 uint8, body2 []byte) {
		if len(body1)+len(body2) > fuzzFrameLimit {
			return
		}
		synctest.Test(t, func(t *testing.T) {
			m := memoryNetwork{memnet.New()}
			c := stubCluster(t, m, "a", "b")
			newStubs(t, c, "b")
			nc := dialWithHandshake(t, m, c.addrs["b"])
			defer nc.Close()
			go func() { _, _ = io.Copy(io.Discard, nc) }()

			for _, frame := range [][]byte{sealedFrame(kind(kind1), body1, nil), sealedFrame(kind(kind2), body2, nil)} {
				if _, err := nc.Write(frame); err != nil {
					break
				}
			}
			time.Sleep(time.Second)
			other := dialWithHandshake(t, m, c.addrs["b"])
			other.Close()
		})
	})
}
