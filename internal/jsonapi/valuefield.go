package jsonapi

// The field "value" repeats "value_base64", but a transaction reads it as plain text: writing it back would store the encoding. So
// only WithValueField sets it, for kvctl's JSON output, and for HTTP responses below level.NoValueField.
//
// Otherwise keys and tickets have null, on which the Python client of 1.5 fails. It would take a missing field for an empty value.

// WithValueField returns a copy that has the field "value", if the key has a value. kv may be nil.
func (kv *KeyValue) WithValueField() *KeyValue {
	if kv == nil {
		return nil
	}
	out := *kv
	out.repeatValue()
	return &out
}

func (kv *KeyValue) repeatValue() {
	if kv.ValueBase64 != nil {
		kv.Value = new(kv.ValueBase64)
	}
}

// WithValueField adds the field "value" to both versions.
func (e Event) WithValueField() Event {
	e.repeatValue()
	e.Prev = e.Prev.WithValueField()
	return e
}

// WithValueField adds the field "value".
func (v Version) WithValueField() Version {
	v.repeatValue()
	return v
}

// WithValueField adds the field "value".
func (m Message) WithValueField() Message {
	m.Value = new(m.ValueBase64)
	return m
}

// WithValueField adds the field "value" to the messages, in place.
func (page Messages) WithValueField() Messages {
	for i := range page.Messages {
		m := &page.Messages[i].Message
		*m = m.WithValueField()
	}
	return page
}

// WithValueField adds the field "value" to the tickets, in place.
func (l Lock) WithValueField() Lock {
	for i := range l.Queue {
		l.Queue[i].Value = new(l.Queue[i].ValueBase64)
	}
	return l
}

// WithValueField adds the field "value" to the tickets of all locks, in place.
func (list Locks) WithValueField() Locks {
	for i := range list.Locks {
		list.Locks[i] = list.Locks[i].WithValueField()
	}
	return list
}

// WithValueField adds the field "value" to the keys in all results, in place.
func (t TxnResult) WithValueField() TxnResult {
	for _, r := range t.Results {
		switch {
		case r.Put != nil:
			r.Put.Prev = r.Put.Prev.WithValueField()
		case r.Get != nil:
			r.Get.KV = r.Get.KV.WithValueField()
		case r.Delete != nil:
			r.Delete.Prev = r.Delete.Prev.WithValueField()
		case r.Range != nil:
			for i := range r.Range.KVs {
				r.Range.KVs[i] = *r.Range.KVs[i].WithValueField()
			}
		}
	}
	return t
}
