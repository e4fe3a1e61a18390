package jsonapi

import (
	"fmt"
	"time"

	"github.com/kvd-io/kvd/client"
)

// Lease is a lease that was just granted or renewed.
type Lease struct {
	Lease      string  `json:"lease"`
	TTLSeconds float64 `json:"ttl_s"`
}

// NewLease returns a lease with its full TTL.
func NewLease(id uint64, ttl time.Duration) Lease { return Lease{LeaseID(id), ttl.Seconds()} }

// LeaseState is the state of a lease, without its keys and locks.
type LeaseState struct {
	Lease
	SecondsLeft float64 `json:"left_s"`
	Revision    uint64  `json:"revision"` // revision at which the lease was granted
	Ending      bool    `json:"ending"`   // expired or revoked; its keys are being deleted
}

// NewLeaseState returns the state of a lease.
func NewLeaseState(l *client.LeaseInfo) LeaseState {
	return LeaseState{
		Lease:       NewLease(l.ID, l.TTL),
		SecondsLeft: l.Left.Seconds(),
		Revision:    l.Revision,
		Ending:      l.Ending,
	}
}

// Leases lists a cluster's leases.
type Leases struct {
	Leases    []LeaseState `json:"leases"`
	NextToken string       `json:"next_token,omitempty"` // set if more leases follow
}

// NewLeases converts leases.
func NewLeases(leases []client.LeaseInfo) Leases {
	out := Leases{Leases: make([]LeaseState, len(leases))}
	for i := range leases {
		out.Leases[i] = NewLeaseState(&leases[i])
	}
	return out
}

// LeasePageToken returns the token for the leases after a page, or "" if it is the last.
func LeasePageToken(page client.LeasePage) string {
	if page.Next == 0 {
		return ""
	}
	return LeaseID(page.Next)
}

// ParseLeasePageToken returns the argument for Client.LeasePage. An empty token selects the first page.
func ParseLeasePageToken(token string) (after uint64, err error) {
	if token == "" {
		return 0, nil
	}
	after, err = ParseLease(token)
	if err != nil {
		return 0, fmt.Errorf("invalid page token %q: pass the token of the previous page", token)
	}
	return after, nil
}

// LeaseDetails is a lease with its keys and locks.
type LeaseDetails struct {
	LeaseState
	Keys  []string `json:"keys"`
	Locks []string `json:"locks"`          // locks that the lease holds or waits for
	More  bool     `json:"more,omitempty"` // the lists are incomplete
}

// RevokeResponse identifies the revoked lease.
type RevokeResponse struct {
	Lease string `json:"revoked"`
}
