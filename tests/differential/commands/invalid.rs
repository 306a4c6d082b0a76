//! Invalid commands, which both servers must refuse with the same reply.

use super::*;

impl Commands {
    /// Invalid input that all versions refuse with the same reply.
    pub(super) fn bad_input(&mut self) -> Command {
        let key = self.key();
        let long = "l".repeat(251 + self.random.index(20));
        let line = match self.random.index(22) {
            0 => "nonsense".to_owned(),
            1 => format!("GET {key}"),
            2 => format!("get\t{key}"),
            3 => format!("set {key} 0 0 -{}", 1 + self.random.index(9)),
            4 => format!("set {key} 0 0 x{}", self.random.index(9)),
            5 => format!("touch {key} soon"),
            6 => format!("gat soon {key}"),
            7 => format!("incr {long} 1"),
            8 => format!("delete {long}"),
            9 => format!("mg {long} v"),
            10 => format!("mg {key} v v"),
            11 => format!("mg {key} 5"),
            12 => format!("mg {ABSENT} O{}", "o".repeat(32 + self.random.index(9))),
            13 => format!("mg {key} Tsoon"),
            14 => format!("mg {key} a b c d e f g h i j k l m n o p q r s t u v"),
            15 => "mg @@ b".to_owned(),
            16 => {
                format!("ms {key} {}", *self.random.pick(&["x", "-1", "99999999999999999999", ""]))
            }
            17 => format!("touch {long} 0"),
            18 => "verbosity x".to_owned(),
            19 => format!("stats {}", *self.random.pick(&["noreply", "nonsense"])),
            20 => "flush_all soon".to_owned(),
            _ => return self.bad_data(&key),
        };
        self.plain(line)
    }

    /// A data block that is longer or shorter than announced, or invalid flags.
    pub(super) fn bad_data(&mut self, key: &str) -> Command {
        let bytes = match self.random.index(8) {
            0 => format!("set {key} 0 0 3\r\nabcdefghijkl\r\n"),
            1 => format!("set {key} 0 0 10\r\nabc\r\nxxxxxxxxxx\r\n"),
            2 => format!("ms {key} 3\r\nabcdefghijkl\r\n"),
            3 => format!("ms {key} 3 q\r\nabcdefghijkl\r\n"),
            4 => format!("add {key} 0 0 4 noreply\r\nabcdefghijkl\r\n"),
            5 => format!("ms {key} 3 Fx\r\nabc\r\n"),
            6 => format!("ms {key} 3 Cx\r\nabc\r\n"),
            _ => format!("ms {key} 3 S3\r\nabc\r\n"),
        };
        Command { bytes: bytes.into_bytes(), exception: None, batch: 0 }
    }
}
