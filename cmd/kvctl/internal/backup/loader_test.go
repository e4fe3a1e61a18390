package backup

import (
	"errors"
	"testing"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/keyfile"
	"github.com/kvd-io/kvd/proto/limits"
)

// TestImportAcceptsLongValues: import accepts values of the same length as the cluster, which is larger for keys of
// etcd clients. The length of skipped keys does not matter.
func TestImportAcceptsLongValues(t *testing.T) {
	for _, c := range []struct {
		key    string
		size   int
		leased bool
		want   error
	}{
		{"k", client.MaxValueSize, false, nil},
		{"k", client.MaxValueSize + 1, false, client.ErrValueTooLarge},
		{"k", client.MaxValueSize + 1, true, nil},
		{"{etcd/default/1}k", limits.MaxSpaceValueBytes, false, nil},
		{"{etcd/default/1}k", limits.MaxSpaceValueBytes + 1, false, client.ErrValueTooLarge},
	} {
		l := &loader{flags: new(importFlags)}
		entry := keyfile.Entry{Key: c.key, Value: make([]byte, c.size), Leased: c.leased}
		if err := l.checkEntry(entry); !errors.Is(err, c.want) {
			t.Errorf("%s with %d bytes, leased %t: %v, want %v", c.key, c.size, c.leased, err, c.want)
		}

		l.flags.withLeased = true
		if c.leased && !errors.Is(l.checkEntry(entry), client.ErrValueTooLarge) {
			t.Errorf("%s with %d bytes is rejected only when it is written", c.key, c.size)
		}
	}
}
