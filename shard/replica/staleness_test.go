package replica

import (
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/shard/consensus"
	"github.com/kvd-io/kvd/store"
)

func TestStaleness(t *testing.T) {
	st, err := store.Open(store.Config{Path: filepath.Join(t.TempDir(), "data.db")})
	if err != nil {
		t.Fatal(err)
	}
	defer st.Close()
	st.SetConfiguration(5, 1, nil)

	synctest.Test(t, func(t *testing.T) {
		s := &staleness{store: st, intents: new(fsm.Intents)}
		s.onHeartbeat("n1", 2, consensus.UnknownCommit, time.Now())
		s.onHeartbeat("n1", 2, 5, time.Time{})
		if age, ok := s.age(); ok {
			t.Fatalf("age %v by a leader that knows nothing, or not since when", age)
		}

		// A heartbeat of a leader that is not ready must not block later ones.
		s.onHeartbeat("n1", 2, 6, time.Now())
		st.SetConfiguration(6, 2, nil)
		time.Sleep(time.Second)
		if age, ok := s.age(); !ok || age != time.Second {
			t.Fatalf("age %v, %t a second after the heartbeat", age, ok)
		}

		s.onHeartbeat("n1", 2, 6, time.Now().Add(-time.Minute))
		if age, ok := s.age(); !ok || age != time.Second {
			t.Fatalf("age %v, %t after a heartbeat that was held back", age, ok)
		}

		s.onHeartbeat("n1", 2, 6, time.Now().Add(-time.Millisecond))
		if age, ok := s.age(); !ok || age != time.Millisecond {
			t.Fatalf("age %v, %t after a heartbeat as of a millisecond ago", age, ok)
		}
	})
}
