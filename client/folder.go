package client

import (
	"context"
	"iter"
	"strings"
)

// The keyspace is flat, so List derives directories from pages of keys, all read at the revision of the first page. If a page
// ends inside a directory, the next one starts behind that directory. For example, after the page a, users/1, users/2, it
// starts at "users0", the first possible key after all those with the prefix "users/".

const (
	// folderSeparator ends a directory name, and afterFolderSeparator is the next byte value.
	folderSeparator      = "/"
	afterFolderSeparator = "0"

	// List reads at most maxKeysBeforeSkip keys of the first directory before it skips the rest. After pages with a single
	// directory, it reads fewer keys at a time, down to minKeysBeforeSkip.
	maxKeysBeforeSkip = 100
	minKeysBeforeSkip = 2
)

// Entry is a key or a directory. A directory represents all keys that share a prefix ending in '/'.
type Entry struct {
	Name   string // the whole key, or the whole prefix with the '/'
	Folder bool
}

// List returns a consistent, sorted listing of the keys and directories under a prefix. Given the keys a, users/1 and
// users/2, the prefix "" contains the key a and the directory users/, and the prefix "users/" contains users/1 and
// users/2. The cost of a directory does not depend on its size.
//
// The listing starts after the entry named by after, or at the beginning if after is empty. An error ends the
// iteration. It returns the same errors as Range.
func (c *Client) List(ctx context.Context, prefix, after string) iter.Seq2[Entry, error] {
	return c.listWithin(ctx, span{scope: prefixSpan(prefix).scope}, prefix, after)
}

// listWithin is List for the keys in an interval.
func (c *Client) listWithin(ctx context.Context, bounds span, prefix, after string) iter.Seq2[Entry, error] {
	return func(yield func(Entry, error) bool) {
		read := RangeInfo{More: true}
		from := max(prefix, firstKeyAfter(after))
		if after != "" && after == prefix {
			// This entry is a key, even if it ends in the separator.
			from = prefix + "\x00"
		}
		from = max(from, string(bounds.start))

		pageSize := maxKeysBeforeSkip
		for read.More && bounds.contains(from) {
			var last Entry
			entries := 0
			keys := c.Range(ctx, Prefix(prefix), From(from), To(string(bounds.end)), withScope(bounds.scope),
				Limit(pageSize), KeysOnly(), AtRevision(read.Revision), Info(&read))
			for kv, err := range keys {
				if err != nil {
					yield(Entry{}, err)
					return
				}
				from = kv.Key + "\x00"
				if last.Folder && strings.HasPrefix(kv.Key, last.Name) {
					continue
				}

				last = Entry{Name: kv.Key}
				if first, _, nested := strings.Cut(kv.Key[len(prefix):], folderSeparator); nested {
					last = Entry{Name: prefix + first + folderSeparator, Folder: true}
				}
				entries++
				if !yield(last, nil) {
					return
				}
			}

			// Skip the rest of the last directory. Shrink the page if it yielded only one entry.
			if last.Folder {
				from = firstKeyAfter(last.Name)
			}
			if entries > 1 {
				pageSize = min(2*pageSize, DefaultPageSize)
			} else {
				pageSize = max(pageSize/4, minKeysBeforeSkip)
			}
		}
	}
}

// firstKeyAfter returns the first key that can follow an entry.
func firstKeyAfter(name string) string {
	if folder, ok := strings.CutSuffix(name, folderSeparator); ok {
		return folder + afterFolderSeparator
	}
	if name == "" {
		return ""
	}
	return name + "\x00"
}
