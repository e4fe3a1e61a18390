package store

import "testing"

// TestReadAhead: a data file is read from the beginning to the end, or until the stores of the node have reached the limit
// of their budget.
func TestReadAhead(t *testing.T) {
	for _, c := range []struct {
		name      string
		nodeBytes int64
		wantAll   bool
	}{{"much memory", 64 << 20, true}, {"little memory", 1 << 20, false}} {
		t.Run(c.name, func(t *testing.T) {
			cfg := testConfig(t.TempDir())
			cfg.Budget = NewMemoryBudget(BudgetConfig{NodeBytes: c.nodeBytes})
			s := mustOpen(t, cfg)
			defer s.Close()
			writeNumberedKeys(t, s, 0, 20*keysPerEntry, 8<<10, func() {})
			mustCheckpoint(t, s)
			size, _ := s.view.Load().file.sizeAndFreeBytes()

			s.ReadAhead()
			s.fileWork.Wait()
			read := readAheadFactor*c.nodeBytes - cfg.Budget.readAheadLeft.Load()
			if (c.wantAll && read < size) || (!c.wantAll && (read >= size || read < readAheadFactor*c.nodeBytes)) {
				t.Errorf("%d bytes of %d were read", read, size)
			}
		})
	}
}
