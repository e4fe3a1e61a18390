package jsonapi

import "github.com/kvd-io/kvd/client"

// Quota is a quota, as kvctl quota prints it.
type Quota struct {
	Prefix   string `json:"prefix"`
	Keys     uint64 `json:"keys"`
	MaxKeys  uint64 `json:"max_keys"` // 0 means unlimited
	Bytes    uint64 `json:"bytes"`
	MaxBytes uint64 `json:"max_bytes"` // 0 means unlimited
	Full     bool   `json:"full"`      // puts with this prefix are rejected
	Counting bool   `json:"counting"`  // the count is not finished, so keys and bytes may be too low
}

// NewQuotas converts quotas.
func NewQuotas(quotas []client.Quota) []Quota {
	out := make([]Quota, len(quotas))
	for i, q := range quotas {
		out[i] = Quota{
			Prefix:   PrintableName(q.Prefix),
			Keys:     q.UsedKeys,
			MaxKeys:  q.Keys,
			Bytes:    q.UsedBytes,
			MaxBytes: q.Bytes,
			Full:     q.Full,
			Counting: q.Counting,
		}
	}
	return out
}
