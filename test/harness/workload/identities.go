package workload

import (
	"fmt"
	"sync"
)

// Identities checks that a cluster never issues an ID or token twice. The zero value is ready for use.
type Identities struct {
	seen     sync.Map
	firstErr firstError
}

// Add records an ID that was just issued. IDs of different kinds may be equal.
func (i *Identities) Add(kind string, id any) {
	if _, reused := i.seen.LoadOrStore(fmt.Sprint(kind, " ", id), true); reused {
		i.firstErr.set(fmt.Errorf("%s %v was issued twice", kind, id))
	}
}

// Check returns an error if an ID was reused.
func (i *Identities) Check() error { return i.firstErr.get() }
