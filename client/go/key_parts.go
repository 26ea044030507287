// Builds keys from parts and splits them, as every client does: see testdata/key_parts.txt.

package coracle

import (
	"fmt"
	"reflect"
	"strconv"
	"strings"
)

// numberDigits is the width of a number in a key, which fits every uint64.
const numberDigits = 20

// digitEscape and a digit are that digit in percent-encoding.
const digitEscape = "%3"

var (
	escaper   = strings.NewReplacer("%", "%25", "/", "%2F")
	unescaper = strings.NewReplacer("%25", "%", "%2F", "/")
)

// JoinKey joins strings, byte slices and integers with "/". An integer must not be negative, and gets
// 20 digits, so that keys sort by its value and match those of [Client.Append]. Text is escaped where
// it could pass for a separator or a number. An empty last part gives a prefix.
func JoinKey(parts ...any) (string, error) {
	texts := make([]string, len(parts))
	for i, part := range parts {
		switch value := reflect.ValueOf(part); {
		case value.Kind() == reflect.String:
			texts[i] = escaped(value.String())
		case value.Kind() == reflect.Slice && value.Type().Elem().Kind() == reflect.Uint8:
			texts[i] = escaped(string(value.Bytes()))
		case value.CanUint():
			texts[i] = padded(value.Uint())
		case value.CanInt() && value.Int() >= 0:
			texts[i] = padded(uint64(value.Int()))
		default:
			return "", refusal(InvalidArgument, "part %d of the key is the %T %v, must be a string, a []byte, "+
				"or an integer that is not negative", i, part, part)
		}
	}
	return strings.Join(texts, "/"), nil
}

// SplitKey is the inverse of [JoinKey], and takes any key. Each part is a string or a uint64.
func SplitKey(key string) (parts []any) {
	for part := range strings.SplitSeq(key, "/") {
		if number, err := strconv.ParseUint(part, 10, 64); err == nil && len(part) == numberDigits {
			parts = append(parts, number)
		} else if digits, ok := strings.CutPrefix(part, digitEscape); ok && isPadded(digits) {
			parts = append(parts, digits)
		} else {
			parts = append(parts, unescaper.Replace(part))
		}
	}
	return parts
}

func escaped(text string) string {
	if isPadded(text) {
		return digitEscape + text
	}
	return escaper.Replace(text)
}

func padded(number uint64) string { return fmt.Sprintf("%0*d", numberDigits, number) }

func isPadded(text string) bool {
	return len(text) == numberDigits && strings.Trim(text, "0123456789") == ""
}
