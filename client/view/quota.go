package view

import "github.com/kvd-io/kvd/client"

// Quota is a quota, as kvctl quota prints it.
type Quota struct {
	Prefix   string `json:"prefix"`
	Keys     uint64 `json:"keys"`
	MaxKeys  uint64 `json:"max_keys"` // 0: no limit
	Bytes    uint64 `json:"bytes"`
	MaxBytes uint64 `json:"max_bytes"` // 0: no limit
	Full     bool   `json:"full"`      // puts with this prefix are rejected
	Counting bool   `json:"counting"`  // the count is not finished, so keys and bytes may be too low
}

// NewQuotas converts quotas.
func NewQuotas(quotas []client.Quota) []Quota {
	out := make([]Quota, len(quotas))
	for i, q := range quotas {
		out[i] = Quota{PrintableName(q.Prefix), q.UsedKeys, q.Keys, q.UsedBytes, q.Bytes, q.Full, q.Counting}
	}
	return out
}
