package etcd

import (
	"testing"

	"github.com/kvd-io/kvd/proto/etcdpb"
	"github.com/kvd-io/kvd/server/gateway"
)

type recordingStream struct {
	etcdpb.Watch_WatchServer
	sent []*etcdpb.WatchResponse
}

func (s *recordingStream) Send(resp *etcdpb.WatchResponse) error {
	s.sent = append(s.sent, resp)
	return nil
}

// TestCreatedHeaderPrecedesEvents: a client can resume a watch from the revision of its Created response, even if another
// watch on the stream sent a later event during the creation.
func TestCreatedHeaderPrecedesEvents(t *testing.T) {
	const present = 100
	stream := new(recordingStream)
	s := &watchStream{Server: new(Server), stream: stream, watches: make(map[int64]*watch), maxSentRevision: present + 10}
	w := &watch{stream: s, completeUpTo: present, reservation: gateway.NewMemory(nil, "etcd").Watches.For("")}
	if err := s.startWatch(w, present, 0); err != nil {
		t.Fatal(err)
	}

	if got := stream.sent[0].Header.Revision; got != present {
		t.Errorf("got revision %d, want %d", got, present)
	}
}
