package jsonapi

import (
	"errors"
	"fmt"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/counter"
	"github.com/kvd-io/kvd/internal/duration"
)

// Increment adds to a counter.
type Increment struct {
	Key       *string  `json:"key"        yaml:"key"`
	KeyBase64 *string  `json:"key_base64" yaml:"key_base64"`
	Add       *Integer `json:"add"        yaml:"add"`
	Min       *Integer `json:"min"        yaml:"min"`
	Max       *Integer `json:"max"        yaml:"max"`
	TTL       *string  `json:"ttl"        yaml:"ttl"`
	EnsureTTL *string  `json:"ensure_ttl" yaml:"ensure_ttl"`
}

func (inc *Increment) toClient() (op client.Op, err error) {
	key, err := decodeKey(inc.Key, inc.KeyBase64)
	switch {
	case err != nil:
		return op, err
	case inc.Add == nil:
		return op, errors.New("add is missing: use an integer such as 1 or -1")
	case inc.TTL != nil && inc.EnsureTTL != nil:
		return op, errors.New("ttl and ensure_ttl are mutually exclusive")
	}
	if err := counter.CheckBounds((*int64)(inc.Min), (*int64)(inc.Max)); err != nil {
		return op, err
	}

	var opts []client.PutOption
	if inc.Min != nil {
		opts = append(opts, client.Min(int64(*inc.Min)))
	}
	if inc.Max != nil {
		opts = append(opts, client.Max(int64(*inc.Max)))
	}

	name, text, option := "ttl", inc.TTL, client.WithTTL
	if inc.EnsureTTL != nil {
		name, text, option = "ensure_ttl", inc.EnsureTTL, client.EnsureTTL
	}
	if text != nil {
		ttl, err := duration.Parse(*text)
		if err != nil {
			return op, fmt.Errorf("%s %q: %w", name, *text, err)
		}
		opts = append(opts, option(ttl))
	}
	return client.OpIncrement(key, int64(*inc.Add), opts...), nil
}
