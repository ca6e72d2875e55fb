"""Speed of the codecs on a CPU, beside other libraries."""
