package consul

import (
	"fmt"
	"net/http"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/memory"
)

const (
	// recordOverheadBytes is the cost of a record in the directory, without its key and value.
	recordOverheadBytes = 512
	// The catalog accepts new records while its directory uses less than 1/catalogDivisor of the budget.
	catalogDivisor = 4
)

// directoryMemory charges a directory to the budget. The agent API needs all records, so an existing catalog is always
// loaded, and checkCatalogSpace limits its growth.
type directoryMemory struct {
	reservation memory.Reservation
	bytesByKey  map[string]int
}

func (m *directoryMemory) apply(events []*client.Event) {
	total := m.reservation.Bytes()
	for _, e := range events {
		total -= m.bytesByKey[e.KV.Key]
		if e.Deleted {
			delete(m.bytesByKey, e.KV.Key)
			continue
		}
		bytes := recordOverheadBytes + len(e.KV.Key) + len(e.KV.Value)
		m.bytesByKey[e.KV.Key] = bytes
		total += bytes
	}
	m.reservation.ForceResize(total)
}

// checkCatalogSpace returns an error if the catalog is too large to accept a new record.
func (s *Server) checkCatalogSpace() error {
	limit := s.memory.Budget.Limit() / catalogDivisor
	if s.catalogMemory.Used() < limit {
		return nil
	}
	return &httpError{
		http.StatusInsufficientStorage,
		fmt.Sprintf("The catalog has reached its memory limit of %d MiB: deregister services, or raise --max-memory", limit>>20),
	}
}
