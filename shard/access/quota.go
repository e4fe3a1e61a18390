package access

import (
	"bytes"
	"errors"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/internal/shell"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// MaxQuotas limits the number of quotas, because every shard counts its keys for each of them.
const MaxQuotas = 256

// Quotas returns all quotas, sorted by prefix. They apply even while authentication is disabled.
func (r *Rules) Quotas() []*kvdpb.Quota { return r.records.State.GetQuotas() }

// FindQuota returns the index of the quota for a prefix, or where it would be inserted.
func FindQuota(quotas []*kvdpb.Quota, prefix []byte) (i int, found bool) {
	return slices.BinarySearchFunc(quotas, prefix, func(q *kvdpb.Quota, prefix []byte) int { return bytes.Compare(q.Prefix, prefix) })
}

func (d *draft) changeQuota(c *kvdpb.QuotaChange) error {
	switch {
	case len(c.GetPrefix()) == 0:
		return errors.New("a quota on all keys would block every application when it fills: specify a prefix")
	case len(c.Prefix) > maxPrefixBytes:
		return fmt.Errorf("the prefix is %d bytes long, but keys are limited to %d", len(c.Prefix), maxPrefixBytes)
	}

	state := d.updated.State
	i, found := FindQuota(state.Quotas, c.Prefix)
	if c.Remove {
		if !found {
			return fmt.Errorf("there is no quota for %s: see `kvctl quota list`", kvdpb.KeyText(c.Prefix))
		}
		state.Quotas = slices.Delete(state.Quotas, i, i+1)
		return nil
	}

	q := &kvdpb.Quota{Prefix: c.Prefix}
	if found {
		q = proto.CloneOf(state.Quotas[i])
	}
	if c.Keys != nil {
		q.Keys = *c.Keys
	}
	if c.Bytes != nil {
		q.Bytes = *c.Bytes
	}

	switch {
	case q.Keys == 0 && q.Bytes == 0 && found:
		return fmt.Errorf("the quota would have no limit left: remove it with `%s`", shell.Command("kvctl quota remove", string(c.Prefix)))
	case q.Keys == 0 && q.Bytes == 0:
		return errors.New("a quota needs a limit: specify --keys or --bytes")
	case found:
		state.Quotas[i] = q
		return nil
	case len(state.Quotas) == MaxQuotas:
		return fmt.Errorf("the limit of %d quotas has been reached: remove some that are no longer needed", MaxQuotas)
	}

	state.Quotas = slices.Insert(state.Quotas, i, q)
	if note := prefixHint("the quota on "+kvdpb.KeyText(c.Prefix), c.Prefix, endWithSlash); note != "" {
		d.notes = append(d.notes, note)
	}
	return nil
}

// checkQuotas returns an error if quotas are not sorted, because FindQuota would miss some.
func checkQuotas(quotas []*kvdpb.Quota) error {
	for i, q := range quotas {
		if len(q.Prefix) == 0 || (i > 0 && bytes.Compare(quotas[i-1].Prefix, q.Prefix) >= 0) {
			return fmt.Errorf("meta shard record %q is corrupt: the quota on %s is out of order", StateKey, kvdpb.KeyText(q.Prefix))
		}
	}
	return nil
}
