package history

import (
	"testing"
	"testing/synctest"
	"time"
)

// TestPendingFirstCall: a client does not count as served while its first call is in progress.
func TestPendingFirstCall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var r Recorder
		r.Start()
		r.ExpectCall("backups", 0, CallBackup)
		time.Sleep(time.Second)
		quiet := r.Elapsed()
		if r.CheckServed(quiet) == nil {
			t.Error("got no error before the first backup has ended")
		}

		r.RecordCall("backups", 0, CallBackup, nil)
		if err := r.CheckServed(quiet); err != nil {
			t.Error(err)
		}
	})
}
