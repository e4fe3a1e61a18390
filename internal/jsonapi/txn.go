package jsonapi

import (
	"bytes"
	"cmp"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"slices"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/duration"
	"github.com/kvd-io/kvd/internal/textfile"
)

// Txn is a transaction in JSON or YAML, as users write it. For example, this creates a key or else reads it:
//
//	if:   [{key: owner, version: 0}]
//	then: [{put: {key: owner, value: alice}}]
//	else: [{get: {key: owner}}]
//
// ParseTxn decodes the text, ToClient validates and converts it without contacting the cluster, and ResolveQueueOps fills in
// the queue operations. Most nested fields are pointers, because an absent field differs from a zero such as the version above.
type Txn struct {
	Fences []Fence   `json:"fences" yaml:"fences"`
	If     []Compare `json:"if"     yaml:"if"`
	Then   []Op      `json:"then"   yaml:"then"`
	Else   []Op      `json:"else"   yaml:"else"`
}

// Fence requires that a lock is held with a token.
type Fence struct {
	Lock  string   `json:"lock"  yaml:"lock"`
	Token Unsigned `json:"token" yaml:"token"`
}

// Keys selects the keys with a prefix, or in the range [start, end).
type Keys struct {
	Prefix *string `json:"prefix" yaml:"prefix"`
	Start  *string `json:"start"  yaml:"start"`
	End    *string `json:"end"    yaml:"end"`
}

// Compare is a condition on one key or on a range of keys.
type Compare struct {
	Key            *string   `json:"key"             yaml:"key"`
	KeyBase64      *string   `json:"key_base64"      yaml:"key_base64"`
	Op             *string   `json:"op"              yaml:"op"`
	Value          *string   `json:"value"           yaml:"value"`
	Text           *string   `json:"text"            yaml:"text"`
	ValueBase64    *string   `json:"value_base64"    yaml:"value_base64"`
	Version        *Unsigned `json:"version"         yaml:"version"`
	CreateRevision *Unsigned `json:"create_revision" yaml:"create_revision"`
	ModRevision    *Unsigned `json:"mod_revision"    yaml:"mod_revision"`
	Lease          *string   `json:"lease"           yaml:"lease"`
	Keys           `yaml:",inline"`
	NoneNewer      *Unsigned `json:"none_newer" yaml:"none_newer"`
	Count          *Unsigned `json:"count"      yaml:"count"`
	// StartBase64 and EndBase64 replace Start and End. A partly read range ends at a stored key, which need not be UTF-8.
	StartBase64 *string `json:"start_base64" yaml:"start_base64"`
	EndBase64   *string `json:"end_base64"   yaml:"end_base64"`
	// Job excludes all other fields.
	Job *JobCompare `json:"job" yaml:"job"`
}

// Op is one operation. Only one of its fields is set.
type Op struct {
	Put       *Put       `json:"put"    yaml:"put"`
	Increment *Increment `json:"increment" yaml:"increment"`
	Get       *Get       `json:"get"    yaml:"get"`
	Delete    *Delete    `json:"delete" yaml:"delete"`
	Range     *Range     `json:"range"  yaml:"range"`
	Push      *Push      `json:"push"   yaml:"push"`
	Ack       *Ack       `json:"ack"    yaml:"ack"`
	Cancel    *Cancel    `json:"cancel" yaml:"cancel"`
	PutJob    *PutJob    `json:"put_job" yaml:"put_job"`
	JobState  *JobName   `json:"job_state" yaml:"job_state"`
}

// Put writes a key.
type Put struct {
	Key         *string `json:"key"          yaml:"key"`
	KeyBase64   *string `json:"key_base64"   yaml:"key_base64"`
	Value       *string `json:"value"        yaml:"value"`
	Text        *string `json:"text"         yaml:"text"`
	ValueBase64 *string `json:"value_base64" yaml:"value_base64"`
	Lease       *string `json:"lease"        yaml:"lease"`
	TTL         *string `json:"ttl"          yaml:"ttl"`
	KeepTTL     bool    `json:"keep_ttl"     yaml:"keep_ttl"`
	Prev        bool    `json:"prev"         yaml:"prev"`
}

// Get reads a key.
type Get struct {
	Key       *string `json:"key"        yaml:"key"`
	KeyBase64 *string `json:"key_base64" yaml:"key_base64"`
}

// Delete deletes one key, a range of keys, or all keys.
type Delete struct {
	Key       *string `json:"key"        yaml:"key"`
	KeyBase64 *string `json:"key_base64" yaml:"key_base64"`
	Keys      `yaml:",inline"`
	All       bool `json:"all"  yaml:"all"`
	Prev      bool `json:"prev" yaml:"prev"`
}

// Range reads or counts a range of keys.
type Range struct {
	Keys      `yaml:",inline"`
	Limit     Integer `json:"limit"      yaml:"limit"`
	Reverse   bool    `json:"reverse"    yaml:"reverse"`
	KeysOnly  bool    `json:"keys_only"  yaml:"keys_only"`
	CountOnly bool    `json:"count_only" yaml:"count_only"`
}

// ParseTxn parses a transaction in JSON or YAML.
func ParseTxn(data []byte) (*Txn, error) {
	data, err := textfile.ToUTF8(data)
	if err != nil {
		return nil, fmt.Errorf("cannot parse the transaction: %w", err)
	}

	t := new(Txn)
	if bytes.HasPrefix(bytes.TrimSpace(data), []byte("{")) {
		err = decodeJSON(data, t)
	} else {
		err = decodeYAML(data, t)
	}
	if errors.Is(err, io.EOF) {
		return nil, errors.New("the transaction is empty")
	}
	if err != nil {
		return nil, fmt.Errorf("cannot parse the transaction: %w", err)
	}
	return t, nil
}

func decodeJSON(data []byte, into *Txn) error {
	if err := textfile.DecodeJSON(data, into); err != nil {
		return err
	}
	return textfile.RejectJSONNulls(data)
}

// ToClient returns the transaction in the types of package client. The caller must complete it with ResolveQueueOps.
func (t *Txn) ToClient() (client.Txn, error) {
	var txn client.Txn
	for i, f := range t.Fences {
		if f.Lock == "" || f.Token == 0 {
			return txn, fmt.Errorf("fence %d: lock and token are required", i+1)
		}
		txn.Fences = append(txn.Fences, client.Fence{Lock: f.Lock, Token: uint64(f.Token)})
	}

	for i := range t.If {
		c, err := t.If[i].toClient()
		if err != nil {
			return txn, fmt.Errorf("compare %d: %w", i+1, err)
		}
		if t.If[i].Job == nil {
			txn.If = append(txn.If, c)
		}
	}

	var err error
	txn.Then, err = convertBranch("then", t.Then, true /* allowAck */)
	if err != nil {
		return txn, err
	}
	txn.Else, err = convertBranch("else", t.Else, false /* allowAck */)
	return txn, err
}

// convertBranch converts the operations of one branch. name identifies the branch in errors.
func convertBranch(name string, branch []Op, allowAck bool) ([]client.Op, error) {
	ops := slices.Grow([]client.Op(nil), len(branch))
	for i := range branch {
		op, err := branch[i].toClient()
		if branch[i].Ack != nil && !allowAck {
			err = errors.New("ack is only supported in then, because it implies a compare")
		}
		if err != nil {
			return ops, fmt.Errorf("operation %d of %s: %w", i+1, name, err)
		}
		ops = append(ops, op)
	}
	return ops, nil
}

// ExecutedOps returns the operations of the branch that was executed.
func (t *Txn) ExecutedOps(succeeded bool) []Op {
	if succeeded {
		return t.Then
	}
	return t.Else
}

// decodeTextOrBase64 returns a value that was given as text or in base64. ok is false if neither was given.
func decodeTextOrBase64(name string, text, encoded *string) (data []byte, ok bool, err error) {
	switch {
	case text != nil && encoded != nil:
		return nil, false, fmt.Errorf("%s and %s_base64 are mutually exclusive", name, name)
	case text != nil:
		return []byte(*text), true, nil
	case encoded != nil:
		data, err = base64.StdEncoding.DecodeString(*encoded)
		if err != nil {
			err = fmt.Errorf("%s_base64: %w", name, err)
		}
		return data, true, err
	}
	return nil, false, nil
}

// decodeValue is like decodeTextOrBase64, but accepts "text" as an alias of "value".
func decodeValue(text, value, encoded *string) (data []byte, ok bool, err error) {
	switch {
	case text == nil:
		return decodeTextOrBase64("value", value, encoded)
	case value != nil || encoded != nil:
		return nil, false, errors.New("text, value and value_base64 are mutually exclusive")
	}
	return []byte(*text), true, nil
}

func decodeKey(text, encoded *string) (string, error) {
	key, ok, err := decodeTextOrBase64("key", text, encoded)
	if err == nil && !ok {
		err = errors.New("the key is missing")
	}
	return string(key), err
}

// parseComparedLease returns the lease of a compare, in which an empty ID or 0 stands for a key without one.
func parseComparedLease(text *string) (uint64, error) {
	if text == nil || *text == "" || *text == "0" {
		return 0, nil
	}
	return ParseLease(*text)
}

// toSelectOptions returns the options that select the keys, or none if no field is set.
func (s *Keys) toSelectOptions() (opts []client.SelectOption) {
	if s.Prefix != nil {
		opts = append(opts, client.Prefix(*s.Prefix))
	}
	if s.Start != nil {
		opts = append(opts, client.From(*s.Start))
	}
	if s.End != nil {
		opts = append(opts, client.To(*s.End))
	}
	return opts
}

var errNoKeys = errors.New(`no keys are selected: use prefix, or start and end; "prefix": "" selects all keys`)

var relations = map[string]client.Relation{
	"=":  client.Equal,
	"!=": client.NotEqual,
	"<":  client.Less,
	">":  client.Greater,
}

func (c *Compare) toClient() (out client.Compare, err error) {
	if c.Job != nil {
		return out, c.checkJob()
	}
	op := *cmp.Or(c.Op, new("="))
	relation, ok := relations[op]
	if !ok {
		return out, fmt.Errorf("op %q: must be =, !=, < or >", op)
	}
	if c.NoneNewer != nil {
		return c.compareRange()
	}

	key, err := decodeKey(c.Key, c.KeyBase64)
	if err != nil {
		return out, err
	}
	value, hasValue, err := decodeValue(c.Text, c.Value, c.ValueBase64)
	if err != nil {
		return out, err
	}

	targets := 0
	if hasValue {
		out = client.IfValue(key, relation, value)
		targets++
	}
	if c.Version != nil {
		out = client.IfVersion(key, relation, uint64(*c.Version))
		targets++
	}
	if c.CreateRevision != nil {
		out = client.IfCreateRevision(key, relation, uint64(*c.CreateRevision))
		targets++
	}
	if c.ModRevision != nil {
		out = client.IfModRevision(key, relation, uint64(*c.ModRevision))
		targets++
	}
	lease, err := parseComparedLease(c.Lease)
	if c.Lease != nil {
		out = client.IfLease(key, relation, lease)
		targets++
	}
	if err != nil {
		return out, err
	}

	hasRangeFields := len(c.toSelectOptions()) > 0 || c.StartBase64 != nil || c.EndBase64 != nil || c.Count != nil
	if targets != 1 || hasRangeFields {
		err = errors.New("use either key with one of value, version, create_revision, mod_revision and lease, " +
			"or none_newer with prefix, start and end")
	}
	return out, err
}

// selectedKeys returns the options that select the range of the compare.
func (c *Compare) selectedKeys() ([]client.SelectOption, error) {
	keys := c.Keys
	start, hasStart, err := decodeTextOrBase64("start", c.Start, c.StartBase64)
	if err != nil {
		return nil, err
	}
	if hasStart {
		keys.Start = new(string(start))
	}

	end, hasEnd, err := decodeTextOrBase64("end", c.End, c.EndBase64)
	if err != nil {
		return nil, err
	}
	if hasEnd {
		keys.End = new(string(end))
	}
	return keys.toSelectOptions(), nil
}

func (c *Compare) compareRange() (out client.Compare, err error) {
	keys, err := c.selectedKeys()
	if err != nil {
		return out, err
	}

	hasKey := c.Key != nil || c.KeyBase64 != nil
	hasValue := c.Text != nil || c.Value != nil || c.ValueBase64 != nil
	hasMetadata := c.Version != nil || c.CreateRevision != nil || c.ModRevision != nil || c.Lease != nil
	switch {
	case len(keys) == 0:
		return out, errNoKeys
	case c.Op != nil, hasKey, hasValue, hasMetadata:
		return out, errors.New("none_newer can only be combined with prefix, start, end and count")
	}

	out = client.IfNoneNewer(uint64(*c.NoneNewer), keys...)
	if c.Count != nil {
		out = out.Exactly(uint64(*c.Count))
	}
	return out, nil
}

func (o *Op) toClient() (client.Op, error) {
	kinds := 0
	for _, given := range []bool{
		o.Put != nil, o.Increment != nil, o.Get != nil, o.Delete != nil, o.Range != nil,
		o.Push != nil, o.Ack != nil, o.Cancel != nil, o.PutJob != nil, o.JobState != nil,
	} {
		if given {
			kinds++
		}
	}

	switch {
	case kinds != 1:
		return client.Op{}, errors.New("an operation must be exactly one of put, increment, get, delete, range, push, ack, cancel, put_job or job_state")
	case o.Push != nil: // queue operations are placeholders until ResolveQueueOps
		_, _, err := o.Push.decode()
		return client.Op{}, err
	case o.PutJob != nil:
		_, _, err := o.PutJob.decode()
		return client.Op{}, err
	case o.Ack != nil, o.Cancel != nil, o.JobState != nil:
		return client.Op{}, nil
	case o.Put != nil:
		return o.Put.toClient()
	case o.Increment != nil:
		return o.Increment.toClient()
	case o.Get != nil:
		key, err := decodeKey(o.Get.Key, o.Get.KeyBase64)
		return client.OpGet(key), err
	case o.Delete != nil:
		return o.Delete.toClient()
	}
	return o.Range.toClient()
}

func (p *Put) toClient() (op client.Op, err error) {
	key, err := decodeKey(p.Key, p.KeyBase64)
	if err != nil {
		return op, err
	}
	value, ok, err := decodeValue(p.Text, p.Value, p.ValueBase64)
	if err == nil && !ok {
		err = errors.New("the value is missing")
	}
	if err != nil {
		return op, err
	}

	expiry, err := p.expiryOption()
	if err != nil {
		return op, err
	}
	opts := []client.PutOption{expiry}
	if p.Prev {
		opts = append(opts, client.WithPrev())
	}
	return client.OpPut(key, value, opts...), nil
}

// expiryOption returns the option for the fields lease, ttl and keep_ttl.
func (p *Put) expiryOption() (client.PutOption, error) {
	hasLease := p.Lease != nil
	hasTTL := p.TTL != nil
	switch {
	case (hasLease && hasTTL) || (p.KeepTTL && (hasLease || hasTTL)):
		return nil, errors.New("lease, ttl and keep_ttl are mutually exclusive")
	case p.KeepTTL:
		return client.KeepTTL(), nil
	case hasLease:
		lease, err := ParseLease(*p.Lease)
		return client.WithLease(lease), err
	case !hasTTL:
		return client.WithLease(0), nil
	}

	ttl, err := duration.Parse(*p.TTL)
	if err != nil {
		return nil, fmt.Errorf("ttl %q: %w", *p.TTL, err)
	}
	return client.WithTTL(ttl), nil
}

func (d *Delete) toClient() (op client.Op, err error) {
	keys := d.toSelectOptions()
	singleKey := d.Key != nil || d.KeyBase64 != nil
	switch {
	case d.All && (singleKey || len(keys) > 0):
		return op, errors.New("all cannot be combined with key, prefix, start or end")
	case singleKey && len(keys) > 0:
		return op, errors.New("key cannot be combined with prefix, start or end")
	case singleKey:
		var opts []client.DeleteOption
		if d.Prev {
			opts = append(opts, client.WithPrev())
		}
		key, err := decodeKey(d.Key, d.KeyBase64)
		return client.OpDelete(key, opts...), err
	case d.Prev:
		return op, errors.New("prev is only supported when deleting a single key")
	case d.All:
		return client.OpDeleteAll(), nil
	case len(keys) == 0:
		return op, errors.New("no keys are selected: use key, prefix, or start and end; all deletes all keys")
	}
	return client.OpDeleteRange(keys...), d.checkNoneEmpty()
}

// checkNoneEmpty rejects an empty field, which usually comes from an unset variable, and would select far more than was meant.
func (s *Keys) checkNoneEmpty() error {
	switch {
	case s.Prefix != nil && *s.Prefix == "":
		return errors.New("the prefix of a delete is empty: to delete all keys, use all instead")
	case s.Start != nil && *s.Start == "":
		return errors.New("the start of a delete is empty: omit it to delete from the first key")
	case s.End != nil && *s.End == "":
		return errors.New("the end of a delete is empty: omit it to delete through the last key")
	}
	return nil
}

func (r *Range) toClient() (op client.Op, err error) {
	keys := r.toSelectOptions()
	hasListOptions := r.Limit != 0 || r.Reverse || r.KeysOnly
	switch {
	case len(keys) == 0:
		return op, errNoKeys
	case r.CountOnly && hasListOptions:
		return op, errors.New("count_only cannot be combined with limit, reverse or keys_only")
	case r.CountOnly:
		return client.OpCount(keys...), nil
	}

	opts := []client.RangeOption{client.Limit(int(r.Limit))}
	for _, k := range keys {
		opts = append(opts, k)
	}
	if r.Reverse {
		opts = append(opts, client.Reverse())
	}
	if r.KeysOnly {
		opts = append(opts, client.KeysOnly())
	}
	return client.OpRange(opts...), nil
}
