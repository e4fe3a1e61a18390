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
	return slices.BinarySearchFunc(quotas, prefix, func(q *kvdpb.Quota, prefix []byte) int {
		return bytes.Compare(q.Prefix, prefix)
	})
}

func (d *draft) changeQuota(change *kvdpb.QuotaChange) error {
	switch {
	case len(change.GetPrefix()) == 0:
		return errors.New("a quota on all keys would block every application when it fills: specify a prefix")
	case len(change.Prefix) > maxPrefixBytes:
		return fmt.Errorf("the prefix is %d bytes long, but keys are limited to %d", len(change.Prefix), maxPrefixBytes)
	}

	state := d.updated.State
	i, found := FindQuota(state.Quotas, change.Prefix)
	if change.Remove {
		if !found {
			return fmt.Errorf("there is no quota for %s: see `kvctl quota list`", kvdpb.KeyText(change.Prefix))
		}
		state.Quotas = slices.Delete(state.Quotas, i, i+1)
		return nil
	}

	quota := &kvdpb.Quota{Prefix: change.Prefix}
	if found {
		quota = proto.CloneOf(state.Quotas[i])
	}
	if change.Keys != nil {
		quota.Keys = *change.Keys
	}
	if change.Bytes != nil {
		quota.Bytes = *change.Bytes
	}

	unlimited := quota.Keys == 0 && quota.Bytes == 0
	switch {
	case unlimited && found:
		return fmt.Errorf("the quota would have no limit left: remove it with `%s`",
			shell.Command("kvctl quota remove", string(change.Prefix)))
	case unlimited:
		return errors.New("a quota needs a limit: specify --keys or --bytes")
	case found:
		state.Quotas[i] = quota
		return nil
	case len(state.Quotas) == MaxQuotas:
		return fmt.Errorf("the limit of %d quotas has been reached: remove some that are no longer needed", MaxQuotas)
	}

	state.Quotas = slices.Insert(state.Quotas, i, quota)
	return nil
}

// checkQuotas returns an error if quotas are not sorted, because FindQuota would miss some.
func checkQuotas(quotas []*kvdpb.Quota) error {
	for i, q := range quotas {
		outOfOrder := i > 0 && bytes.Compare(quotas[i-1].Prefix, q.Prefix) >= 0
		if len(q.Prefix) == 0 || outOfOrder {
			return fmt.Errorf("meta shard record %q is corrupt: the quota on %s is out of order", StateKey, kvdpb.KeyText(q.Prefix))
		}
	}
	return nil
}
