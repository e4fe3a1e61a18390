package jsonapi

import "github.com/kvd-io/kvd/client"

// Page holds the fields that follow the keys in JSON. With --count-only, it is the entire output.
type Page struct {
	KVs         []KeyValue `json:"kvs,omitzero"`
	Count       uint64     `json:"count"`
	Revision    uint64     `json:"revision"`
	NextToken   string     `json:"next_token,omitempty"`
	StalenessMS *int64     `json:"staleness_ms,omitempty"`
}

// Entry is a key or a folder.
type Entry struct {
	Key       *string `json:"key,omitempty"`        // the key if it is UTF-8
	KeyBase64 string  `json:"key_base64,omitempty"` // the key if it is not UTF-8
	Folder    bool    `json:"folder"`
}

// Folder lists the contents of a folder.
type Folder struct {
	Entries   []Entry `json:"entries"`
	More      bool    `json:"more"`
	NextToken string  `json:"next_token,omitempty"`
}

// Matches lists the keys that contain a substring. Searched is the number of keys scanned.
type Matches struct {
	Entries   []Entry `json:"entries"`
	Searched  int     `json:"looked"`
	NextToken string  `json:"next_token,omitempty"`
}

// NewEntries converts entries.
func NewEntries(entries []client.Entry) []Entry {
	out := make([]Entry, len(entries))
	for i, e := range entries {
		kv := NewKeyValue(client.KeyValue{Key: e.Name}, false /* withValue */, ValueForm{})
		out[i] = Entry{kv.Key, kv.KeyBase64, e.Folder}
	}
	return out
}
