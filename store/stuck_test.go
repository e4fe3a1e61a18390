package store

import (
	"testing"
	"testing/synctest"
	"time"
)

// TestCheckProgress: work without progress is reported after a time in which even a slow disk would have made some. A
// disk that hangs is not reported.
func TestCheckProgress(t *testing.T) {
	const hang = time.Hour
	for name, c := range map[string]struct {
		step    string // step at which a checkpoint hangs
		batch   bool   // a batch hangs
		disk    bool   // the disk hangs
		noticed bool
	}{
		"a checkpoint": {step: "checkpoint:written", noticed: true},
		"a batch":      {batch: true, noticed: true},
		"the disk":     {disk: true},
	} {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			synctest.Test(t, func(t *testing.T) {
				cfg := testConfig(dir)
				cfg.onStep = func(step string) {
					if step == c.step {
						time.Sleep(hang)
					}
				}
				s := mustOpen(t, cfg)
				defer s.Close()
				if c.disk {
					s.view.Load().file.writer.diskWaiter.wait = func() error {
						time.Sleep(hang)
						return nil
					}
				}

				writeNumberedKeys(t, s, 0, 10*keysPerEntry, 1<<10, func() {})
				if c.batch {
					b := s.Begin(s.AppliedIndex()+1, 1)
					time.AfterFunc(hang, func() { b.Commit(0) })
				}
				s.requestCheckpoint()
				synctest.Wait()

				began, noticed := time.Now(), time.Duration(0)
				for time.Since(began) < hang-time.Second {
					time.Sleep(time.Second)
					if err := s.CheckProgress(); err != nil && noticed == 0 {
						noticed = time.Since(began)
					}
				}
				if (noticed != 0) != c.noticed || (c.noticed && (noticed < stuckTimeout || noticed > stuckTimeout+time.Minute)) {
					t.Errorf("noticed after %v", noticed)
				}

				time.Sleep(time.Minute)
				if err := s.CheckProgress(); err != nil {
					t.Errorf("after it has gone on: %v", err)
				}
			})
		})
	}
}
